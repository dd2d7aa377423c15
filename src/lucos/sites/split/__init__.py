"""`luc site split`: an ordinary site becomes a cell while its VMs run.

Hosts agree only through the old registry: see `record.Phase`. `plan` and `fates` decide, `participant` does a
host's steps, and `controller` connects the steps to the agent.
"""
