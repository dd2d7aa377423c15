"""Records what only a VM's host knows: its actual slots, and the SMBIOS UUID that 0.2.0 or earlier chose."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress

from msgspec.structs import replace

from lucos.actors import Calls
from lucos.common.errors import RegistryFailed
from lucos.compat.smbios_uuids import is_unrecorded
from lucos.environments.records.ves import VES, Gone, amend
from lucos.model import VirtualEnvironment, VmSpec
from lucos.model.vm.layout import with_slots_of

_WAITS_S = (1.0, 4.0, 15.0, 60.0, 240.0, 0.0)


async def record_machines(calls: Calls, here: Iterable[VmSpec]) -> None:
    running: dict[str, dict[str, VmSpec]] = {}
    for vm in filter(_may_differ, here):
        running.setdefault(vm.ve, {})[vm.id] = vm
    for wait_s in _WAITS_S:
        for name in list(running):
            with suppress(RegistryFailed):
                await _record(calls, name, running[name])
                del running[name]
        if not running:
            return
        await calls.pause(wait_s)


def _may_differ(vm: VmSpec) -> bool:
    """Without an image, a CD has chosen the hardware."""
    return bool(vm.uuid) and (is_unrecorded(vm.uuid) or bool(vm.slots) or not vm.image)


async def _record(calls: Calls, name: str, running: Mapping[str, VmSpec]) -> None:
    """No lock is needed: a lock holder gets the same values from its survey."""

    def as_it_runs(vm: VmSpec) -> VmSpec:
        if (now := running.get(vm.id)) is None or vm.uuid not in ("", now.uuid):
            return vm
        return replace(with_slots_of(vm, vm, now), uuid=now.uuid)

    def filled(ve: VirtualEnvironment) -> VirtualEnvironment:
        return replace(ve, vms=tuple(map(as_it_runs, ve.vms)))

    record = await VES.record(calls, name)
    if record and filled(ve := VES.value(record)) != ve:
        with suppress(Gone):
            await amend(calls, name, filled)
