"""Paths that must stay. The code is in `lucos.storage` and `lucos.disks.fuse`.

Agents and disk services start `service`, `gc` and `mender` by these names, also those of an earlier release
that still run. Programs import the others.
"""
