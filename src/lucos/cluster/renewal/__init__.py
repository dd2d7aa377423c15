"""Renews a host's certificate, the LUC's authority and the key of membership, while everything runs.

`plan` decides, without IO. `renewer` carries that out in the agent, on the `key_files` of its host.
"""
