"""The rules of registry records, for every adapter: compare-and-swap, leases, epochs."""

from __future__ import annotations

import msgspec

from lucos.actors.ports import Record, RegistryDelete, RegistryGet, RegistryLease, RegistryPut

Write = RegistryPut | RegistryDelete | RegistryLease
Request = RegistryGet | Write


def without_values(records: tuple[Record, ...], request: RegistryGet) -> tuple[Record, ...]:
    """Apply the request's `exact` and `keys_only` to the sorted records with its prefix."""
    if request.exact:
        records = tuple(record for record in records[:1] if record.key == request.prefix)
    if not request.keys_only:
        return records
    return tuple(msgspec.structs.replace(record, value=b"") for record in records)


def after_write(record: Record | None, request: Write) -> tuple[bool, Record | None]:
    """Return whether `request` is allowed on `record`, and the resulting record (None if there is none).

    The adapter tracks when leases end, and must pass a `record` with an expired lease without its holder.
    """
    if isinstance(request, RegistryLease):
        if record is None or record.holder not in ("", request.holder):
            return False, record
        if request.ttl_s <= 0:
            return True, msgspec.structs.replace(record, holder="")
        epoch = record.epoch + (record.holder == "")
        return True, msgspec.structs.replace(record, holder=request.holder, epoch=epoch)
    if request.expected_version != (record.version if record else 0):
        return False, record
    if isinstance(request, RegistryDelete):
        return True, None
    old = record or Record(request.key, b"", 0)
    return True, msgspec.structs.replace(old, value=request.value, version=old.version + 1)
