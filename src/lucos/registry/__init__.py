"""The cluster database: typed tables, compare-and-swap updates and leases. Sans-IO."""

from lucos.registry.client import (
    TIMEOUT_S,
    TRIES_MAX,
    Caller,
    ask,
    find_record,
    put,
    read,
    read_each,
    read_keys,
    records,
    update,
)
from lucos.registry.encoding import decode, failure, record_of, value_of, write
from lucos.registry.lease import Lease
from lucos.registry.table import Scope, Table

__all__ = [
    "TIMEOUT_S",
    "TRIES_MAX",
    "Caller",
    "Lease",
    "Scope",
    "Table",
    "ask",
    "decode",
    "failure",
    "find_record",
    "put",
    "read",
    "read_each",
    "read_keys",
    "record_of",
    "records",
    "update",
    "value_of",
    "write",
]
