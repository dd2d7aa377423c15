"""Changes to a running VM that need nothing of its hypervisor: its rules, workload and durability."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from lucos.actors.ports import SetSpec, SetWorkload
from lucos.common.errors import LucError, Refused
from lucos.hypervisors.common.machines import Call
from lucos.hypervisors.disk_client import Disks
from lucos.model import VmSpec
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.limits import HYPERVISORS_LIMITS, hypervisors_limits
from lucos.model.vm.nics import nics_of, with_nics_of
from lucos.model.vm.workload import parse_workload

_GUEST_S = 8.0


class SpecChanges:
    """`ask` sends a command to a guest. A driver that changes the devices of running VMs extends this."""

    def __init__(self, call: Call, ask: Callable[[str, str, float], Awaitable[str]], disks: Disks) -> None:
        self._call = call
        self._ask = ask
        self._disks = disks

    async def describe(self, request: SetSpec) -> str:
        """Apply a new spec to a VM. Returns why its NICs stay as they are until a cold start, or ""."""
        known, spec = await self._known_and_wanted(request)
        try:
            return await self._describe(request, known, spec)
        finally:
            if known.pools or spec.pools:
                with suppress(LucError):  # `Writeback` repeats it
                    await self._call(
                        spec.id, lambda d: self._disks.place(d.uuid(spec.id), d.spec_of(spec.id))
                    )

    async def _describe(self, request: SetSpec, known: VmSpec, spec: VmSpec) -> str:
        if nics_of(known) == nics_of(spec):
            await self._change(request, known, spec)
            return ""
        await self._change(request, known, with_nics_of(known, spec))
        return await self._change_nics(known, spec)

    async def _change_nics(self, _known: VmSpec, _wanted: VmSpec) -> str:
        return "its hypervisor cannot hot-plug NICs"

    async def _change(self, _request: SetSpec, known: VmSpec, spec: VmSpec) -> None:
        """Apply all of a new spec but its NICs, or refuse all of it."""
        vm, sizes = spec.id, {disk.name: disk.size_gib for disk in known.disks}
        if hypervisors_limits(spec.limits) != hypervisors_limits(known.limits):
            hint = f"take {', '.join(HYPERVISORS_LIMITS)} out of limits"
            raise Refused(f"the hypervisor of {vm} cannot limit its CPU or its disks", hint=hint)
        changes = {
            "give it more CPUs or memory": spec.cpu > known.cpu or spec.memory_mib > known.memory_mib,
            "change its CDs": [*filter(None, spec.cdroms)] != [*filter(None, known.cdroms)],
            "attach or detach disks": sizes.keys() != {disk.name for disk in spec.disks},
            "enlarge a disk": spec.disk_gib > known.disk_gib
            or any(disk.size_gib > sizes.get(disk.name, 0) for disk in spec.disks),
        }
        for what in (what for what, asked in changes.items() if asked):
            raise Refused(f"the hypervisor of {vm} cannot {what} while it runs", hint=f"luc stop {vm}")
        await self._replicate(known, spec)
        spec = msgspec.structs.replace(spec, disks=known.disks, cdroms=known.cdroms)
        await self._call(vm, lambda d: d.set_spec(vm, spec))

    async def load(self, request: SetWorkload) -> None:
        vm = request.vm
        parse_workload(request.workload)
        await self._call(vm, lambda d: d.check_runs(vm, "only a running guest takes a workload"))
        await self._ask(vm, f"workload {request.workload}", _GUEST_S)
        await self._call(vm, lambda d: d.amend(vm, workload=request.workload))

    async def _known_and_wanted(self, request: SetSpec) -> tuple[VmSpec, VmSpec]:
        spec, vm = request.spec, request.spec.id
        known = await self._call(vm, lambda d: d.spec_of(vm))
        if request.only:
            spec = msgspec.structs.replace(known, **{field: getattr(spec, field) for field in request.only})
        return known, spec

    async def _replicate(self, known: VmSpec, wanted: VmSpec) -> VmSpec:
        """Change the durability of all disks of a VM. On failure, change it back for all."""
        differs = (wanted.durability, wanted.other_site) != (known.durability, known.other_site)
        if not differs or REPLICATED not in (wanted.durability, known.durability):
            return known
        vm = known.id
        spec = msgspec.structs.replace(known, durability=wanted.durability, other_site=wanted.other_site)
        try:
            await self._call(vm, lambda d: self._disks.replicate(d.uuid(vm), spec))
            await self._call(vm, lambda d: d.set_spec(vm, spec))
        except LucError:
            await self._call(vm, lambda d: self._disks.replicate(d.uuid(vm), known))
            raise
        return spec
