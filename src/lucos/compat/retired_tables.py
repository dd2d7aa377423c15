"""Tables that only releases up to 0.4.0 write. Their records may remain in the registry."""

from lucos.registry.table import Owner, Table

UPGRADED = Table("upgraded/", bytes, owner=Owner.HOST)
"""Marked the hosts that had left 0.2.0."""
