"""Online rotation of host certificates, the cluster's CA and the gossip key.

`plan` decides, without IO. `renewer` runs in the agent, and applies the plan to the host's `key_files`.
"""
