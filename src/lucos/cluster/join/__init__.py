"""Joining and leaving a cluster: invitations, certificates, and host setup.

`init_and_join`, `setup` and `leave` implement `luc cluster create`, `join` and `leave`.
`server` and `client` are the two ends of a join. A `token` proves the invitation.
`roster` stores invitations, host names and removals in the registry.
"""
