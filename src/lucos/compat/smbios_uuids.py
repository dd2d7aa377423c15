"""Records the SMBIOS UUIDs of VMs that 0.2.0 or earlier started."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from uuid import UUID

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.common.errors import RegistryFailed
from lucos.environments.records.ves import VES, Gone, amend
from lucos.model import VirtualEnvironment, VmSpec

_WAITS_S = (1.0, 4.0, 15.0, 60.0, 240.0, 0.0)


async def record_uuids(calls: Calls, here: Iterable[VmSpec]) -> None:
    """Write the UUIDs of VMs that an earlier release started into their records, which have none."""
    boards: dict[str, dict[str, str]] = {}
    for vm in here:
        if vm.uuid and UUID(vm.uuid).version != 5:  # else `with_board` made it
            boards.setdefault(vm.ve, {})[vm.id] = vm.uuid
    for wait_s in _WAITS_S:
        for name in list(boards):
            with suppress(RegistryFailed):
                await _record(calls, name, boards[name])
                del boards[name]
        if not boards:
            return
        await calls.pause(wait_s)


async def _record(calls: Calls, name: str, boards: dict[str, str]) -> None:
    """Record missing UUIDs. No lock is needed: a lock holder gets the same UUIDs from its survey."""

    def filled(ve: VirtualEnvironment) -> VirtualEnvironment:
        return replace(ve, vms=tuple(replace(vm, uuid=vm.uuid or boards.get(vm.id, "")) for vm in ve.vms))

    record = await VES.record(calls, name)
    if record and filled(ve := VES.value(record)) != ve:
        with suppress(Gone):
            await amend(calls, name, filled)
