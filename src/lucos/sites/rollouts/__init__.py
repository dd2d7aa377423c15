"""One VE file on many sites, changed in waves, without a central controller.

1. An admin signs a small record into the shared settings. Sites fetch its file by digest from each other.
2. The record puts the sites in a queue. A wave opens once enough sites have passed their health check.
3. Each site signs its result. A site that sees a wave open, a failure or a pause tells three others.
4. A waiting site watches the site before it. The first one that waits replaces a site that has dropped out.
5. A site starts only while other sites confirm that nothing stops the rollout. `sites.trials` does the rest.
"""
