"""Joining and leaving a LUC: invitations, certificates, and the set-up of a host.

`host`, `setup` and `leaving` implement `luc init`, `luc join` and `luc leave`. `door` is the server of a
join, `guest` the client, and `wire` their protocol. A `token` proves the invitation. `roster` stores
invitations, host names and removals in the registry.
"""
