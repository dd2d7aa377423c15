"""The rules of registry records, for every adapter: compare-and-swap, leases, epochs."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from lucos.actors.ports import Record, RegistryDelete, RegistryGet, RegistryLease, RegistryPut

Write = RegistryPut | RegistryDelete | RegistryLease
Request = RegistryGet | Write


def without_values(records: tuple[Record, ...], request: RegistryGet) -> tuple[Record, ...]:
    """Apply the request's `exact` and `keys_only` to the sorted records with its prefixes."""
    if request.also:
        unique = {record.key: record for record in records}
        records = tuple(unique[key] for key in sorted(unique))
    if request.exact:
        records = tuple(it for it in records if it.key == request.prefix or it.key in request.also)
    if not request.keys_only:
        return records
    return tuple(replace(record, value=b"") for record in records)


def steps_of(request: Write, read: Callable[[str], Record | None]) -> list[Write]:
    """The single writes that make up `request`, in order. Empty if one of its records conflicts."""
    if not isinstance(request, RegistryPut) or not (request.also or request.holder):
        return [request]
    steps: list[Write] = [
        RegistryDelete(0, it.key, it.expected_version)
        if it.value is None
        else RegistryPut(0, it.key, it.value, it.expected_version)
        for it in request.also
    ]
    steps.append(request)
    if not all(after_write(read(step.key), step)[0] for step in steps):
        return []
    lease = lease_of(request)
    return [*steps, lease] if lease else steps


def lease_of(put: RegistryPut) -> RegistryLease | None:
    takes = put.holder and put.ttl_s > 0 and not put.expected_version
    return RegistryLease(put.call_id, put.key, put.holder, put.ttl_s) if takes else None


def after_write(record: Record | None, request: Write) -> tuple[bool, Record | None]:
    """Return whether `request` is allowed on `record`, and the resulting record (None if there is none).

    The adapter tracks when leases end, and must pass a `record` with an expired lease without its holder.
    """
    if isinstance(request, RegistryLease):
        if record is None or record.holder not in ("", request.holder):
            return False, record
        if request.ttl_s <= 0:
            return True, replace(record, holder="")
        epoch = record.epoch + (record.holder == "")
        return True, replace(record, holder=request.holder, epoch=epoch)
    if request.expected_version != (record.version if record else 0):
        return False, record
    if isinstance(request, RegistryDelete):
        return True, None
    old = record or Record(request.key, b"", 0)
    if request.expected_value not in (b"", old.value):
        return False, record
    return True, replace(old, value=request.value, version=old.version + 1)
