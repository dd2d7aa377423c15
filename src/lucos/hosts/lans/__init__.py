"""LANs that are added and removed while the cluster runs.

A command has the reachable hosts make the change on trial, and writes the record only if all succeed. A host
keeps a change only if it then reads that record. Other hosts follow the record later, with their own trial.
"""
