"""Brings up the VMs of a VE that should run: resumes suspended VMs, and restarts lost ones."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from lucos.actors.ports import LAST, LEFT
from lucos.common.errors import LucError, Refused
from lucos.environments.context import TrackerContext, check_answers
from lucos.environments.durability import (
    fails_over_from_store,
    has_kept_disks,
    holder,
    out_of_reach,
    volumes_of,
)
from lucos.environments.machine_state import cold, for_drivers, on_any_driver, with_board, with_machine_of
from lucos.environments.messages import Surveyed, SwitchVe
from lucos.environments.name_lookup import without
from lucos.environments.placement import Posed, solution_of, wake_problem
from lucos.environments.records.checkpoints import Origins, newest
from lucos.environments.sleepers import POWER_SAVER, HostsAsleep
from lucos.environments.vefile.pending import as_booted
from lucos.environments.workflows.make_space import make_space
from lucos.model import (
    Boot,
    Constraint,
    Instance,
    Kill,
    Outcome,
    Pause,
    Plan,
    PlannedAction,
    RestartFrom,
    Resume,
    Unpause,
    VeState,
    VirtualEnvironment,
    VmSpec,
    VmState,
)
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.migration_cost import LARGE_MIB
from lucos.model.vm.durability import HOST, REPLICATED
from lucos.model.vm.volume import seal_of
from lucos.placement.live import disk_locality_rule, with_weaker_rules
from lucos.resources import ownership
from lucos.resources.plan_execution import nodes_of
from lucos.volumes.lineage import Lineage, Volume
from lucos.volumes.lost_records import rebuild_records
from lucos.volumes.records import read_named, with_replicas

WAITING = "waiting"
"""The state in the outcome of a VM that waits for the host with its newest data."""
RETRY_HINT = "the reconciler tries again; luc ve ls shows when it runs"
_ORIGINS = {LEFT: "its disk", LAST: "what the store has of its disk", "": "its image"}


class Restarter:
    """One attempt to start a VE's missing VMs.

    `images` has the image that each VM boots from ("": its own). `whole` says whether all VMs fit. `data` has
    the versions of data disks for VMs that restart from a checkpoint. VMs in `behind` may restart with older
    data than they had flushed. VMs in `waiting` may not, and their newest data is unreachable.
    VMs in `booted` start with that hardware, and not with their pending changes.
    """

    def __init__(
        self,
        ctx: TrackerContext,
        ve: VirtualEnvironment,
        survey: Surveyed,
        here: Mapping[str, Instance],
        request: SwitchVe,
        booted: Mapping[str, VmSpec] = {},
    ) -> None:
        self._booted = booted
        self.images: dict[str, str] = {}
        self.data: dict[str, str] = {}
        self.whole = True
        self.behind: set[str] = set()
        self.waiting: tuple[Outcome, ...] = ()
        self._lineages: dict[str, Lineage] = {}
        self._ctx = ctx
        self._ve = ve
        self._survey = survey
        self._here = here
        self._request = request
        self._suspended = _vms_in_state(here, VmState.SLEEPING)
        self._with_memory: frozenset[str] = frozenset()  # VMs of `images` that resume saved memory
        self._saved: dict[str, VmSpec] = {}
        self._seed = ctx.calls.number()
        self._leaving: dict[str, str] | None = None  # VMs that resume elsewhere -> present host
        self._near: dict[str, str] = {}  # VM -> the host that has not yet stored its disks
        self._fenced = True  # if False, `_near` is only a preference

    async def plan(self, lost: Sequence[str]) -> Plan:
        """Place all VMs, free their ownership records, and return the plan that starts them."""
        paused = _vms_in_state(self._here, VmState.PAUSED)
        if self._request.event == "start" and not self._ve.sleep:  # a start concerns only its own VMs
            paused = {vm: node for vm, node in paused.items() if vm in self._request.restart}
        if not (lost or self._suspended):
            return resume_plan(paused)
        await self._choose_images(lost)
        if not (self.images or self._suspended):
            return resume_plan(paused)
        plan = await self._place_all()
        leaving = self._leaving or {}
        for spec in self._ve.vms:
            # Another host may start a lost VM only after its old owner is off the ownership record.
            if spec.leased and spec.id in self.images and spec.id not in leaving:
                await self._free(spec.id)
        starts = starts_of(plan, self._with_memory)
        self._ve = for_drivers(self._survey, self._ve, starts)
        for start in starts:
            if leaving.get(start.vm) == start.node:
                del leaving[start.vm], self.images[start.vm]  # it resumes on its own host
        for vm, image in self.images.items():
            if vm in leaving or self._request.event == "start":
                continue
            how = "resumes from" if vm in self._with_memory else "starts again from"
            self._ctx.world.emit(
                EventKind.VM_LOST, vm, f"it was lost, and {how} {_ORIGINS.get(image, image)}"
            )
        await kill_vms(self._ctx, leaving, "it resumes on another host")
        return resume_plan(paused, starts)

    @property
    def booted(self) -> dict[str, VmSpec]:
        return {**self._booted, **{vm: self._saved[vm] for vm in self._with_memory}}

    def as_placed(self) -> VirtualEnvironment:
        """The VE with the virtual hardware that each VM needs to boot, or to resume its saved memory."""

        def fitted(vm: VmSpec) -> VmSpec:
            if vm.id not in self.images:
                return vm
            if vm.id in self._with_memory:
                return with_machine_of(self._saved[vm.id], vm)
            return with_board(cold(vm), self._seed)

        return replace(self._ve, vms=tuple(map(fitted, self._ve.vms)))

    async def _stranded(self, vms: frozenset[str]) -> set[str]:
        """The VMs whose saved memory no host can resume."""

        def without_host(vm: str) -> bool:
            spec, hosts = self._saved[vm], (each.node.platform for each in self._survey.snapshots.values())
            return all(host.lacks(spec.cpu_model, spec.machine, vendor=spec.vendor) for host in hosts)

        if self._survey.partial and any(map(without_host, vms)):
            self._survey = await self._ctx.survey()
        return set(filter(without_host, vms))

    async def _choose_images(self, lost: Sequence[str]) -> None:
        ve = self._ve
        specs = [vm for vm in ve.vms if vm.id in lost]
        lineages = await self._read_volumes(specs)
        self._lineages = await with_replicas(self._ctx.calls, lineages, self._ctx.absent(self._survey))
        # A VE that has not started yet uses the checkpoint that it was restored to.
        begins = ve.state is VeState.WAITING
        unreached = self._classify(specs)
        asked = lost and (begins or ve.sleep or (self.behind and not self._from_image))
        origins = await newest(self._ctx.calls, ve, self._ctx.absent(self._survey)) if asked else Origins({})
        self.data |= origins.data
        self._saved |= origins.saved
        asleep = frozenset(vm for vm in origins.asleep if self._has_slept(vm))
        # The store's newest copy of a disk can be the memory checkpoint only if nothing is stored in between.
        plain = {spec.id for spec in specs if spec.durability == HOST and not spec.disks}
        whole = asleep | (frozenset() if self._from_image else origins.memory & self.behind & plain)
        # VMs that were running can boot from disk instead. A suspended VM waits for a compatible host.
        whole -= await self._stranded(whole - asleep)
        new = {vm for vm, image in origins.images.items() if begins and not self._has_begun(vm, image)}
        images = {vm: image for vm, image in origins.images.items() if vm in new or vm in whole}
        self._with_memory = origins.memory & images.keys()
        waiting = {vm: why for vm, why in unreached.items() if vm not in images}
        self.images = {vm.id: images.get(vm.id) or self._own(vm) for vm in specs if vm.id not in waiting}
        self.whole = not waiting
        await self._find_holders(specs)
        self.waiting = tuple(
            Outcome(vm, False, WAITING, error=f"{why}; luc start {vm} --from-store continues with older data")
            for vm, why in waiting.items()
        )

    async def _read_volumes(self, specs: Sequence[VmSpec]) -> dict[str, Lineage]:
        """A VM without a volume record is not always new: `luc cluster recover` may have lost its start."""
        lineages = await read_named(self._ctx.calls, volumes_of(specs))
        recorded = {name for name, lineage in lineages.items() if lineage.current}
        unknown = volumes_of(vm for vm in specs if has_kept_disks(vm) and vm.id not in recorded)
        if self._request.event or not unknown:
            return lineages
        if self._survey.partial:
            self._survey = await self._ctx.survey()
        return lineages | await rebuild_records(self._ctx.calls, unknown, self._survey.snapshots)

    def _classify(self, specs: Sequence[VmSpec]) -> dict[str, str]:
        """Fill `behind`. Returns the other VMs whose newest data is out of reach, with the reason."""
        absent, unreached = self._ctx.absent(self._survey), {}
        started = self._request.event == "start"
        for vm in specs:
            why, gone = out_of_reach(vm, self._lineages, absent), vm.id in self._request.lost
            fails_over = (gone or why) and fails_over_from_store(self._ve, vm, self._lineages)
            if (started and gone) or (not started and fails_over):
                self.behind.add(vm.id)
            elif why:
                unreached[vm.id] = why
        return unreached

    async def _find_holders(self, specs: Sequence[VmSpec]) -> None:
        absent = self._ctx.absent(self._survey)
        own = (vm for vm in specs if (image := self.images.get(vm.id, "")) in (LEFT, LAST) or seal_of(image))
        near = {vm.id: host for vm in own if (host := holder(vm, self._lineages, absent))}
        if self._survey.partial and (others := {*near.values()} - self._survey.snapshots.keys()):
            self._survey = await self._ctx.survey(
                self._ve.name, sorted(others), capacity=True, other_ves=False
            )
        self._near = {vm: host for vm, host in near.items() if host in self._survey.snapshots}

    def _unsaved_mib(self, vm: VmSpec) -> int:
        return sum(volume.unsaved_bytes for volume in map(self._volume, volumes_of([vm])) if volume) >> 20

    def _volume(self, vm: str) -> Volume | None:
        volume = self._lineages[vm].current if vm in self._lineages else None
        return None if volume and volume.state is VolumeState.UNTRACKED else volume

    def _has_slept(self, vm: str) -> bool:
        """Whether the VM has not run since its VE was suspended."""
        volume = self._volume(vm)
        # `asleep` is reliable only after the host has reported the disk as closed.
        ended = volume is not None and volume.state in (VolumeState.CLOSED, VolumeState.STORED)
        if self._request.event == "resume" and not ended:
            return True
        if volume:
            return volume.asleep or bool(volume.sleep_seals)
        return not any(spec.id == vm and spec.durability == REPLICATED for spec in self._ve.vms)

    def _has_begun(self, vm: str, image: str) -> bool:
        """Whether the VM has run since it went back to this version."""
        volume = self._volume(vm)
        return volume is not None and volume.begun and volume.origin == image

    @property
    def _from_image(self) -> bool:
        """Whether failed VMs restart from their images, not from their disks."""
        return self._ve.reliability.restart_from is RestartFrom.IMAGE and self._request.event != "start"

    def _own(self, vm: VmSpec) -> str:
        """The marker for booting from the VM's own disk (`LEFT` or `LAST`); "" for its image."""
        begins = self._ve.state is VeState.WAITING
        failed = not begins and vm.id not in (self._ve.rebooting or ())
        if vm.fresh or (begins and not self._volume(vm.id)) or (self._from_image and failed):
            return ""
        return LAST if vm.id in self.behind else LEFT

    async def _place_all(self) -> Plan:
        """Place all VMs, or as many as possible."""
        if any(self._survey.snapshots[node].node.draining for node in self._suspended.values()):
            await self._let_leave()
        made_space = False
        while (posed := await self._place()).failure:
            if self._survey.partial:
                self._survey = await self._ctx.survey()
            elif self._near and self._fenced:
                self._fenced = False
            elif self._leaving is None and self._suspended:
                await self._let_leave()  # not all fit on their present hosts
            elif self._leaving:
                # They do not fit elsewhere either.
                self.images = {vm: image for vm, image in self.images.items() if vm not in self._leaving}
                self._leaving = {}
            elif not self._booted and (smaller := self._without_growth()):
                self._booted, self._fenced = smaller, True
            elif not made_space and await self._make_space():
                self._survey, made_space = await self._ctx.survey(), True
            else:
                if self.images and (len(self.images) > 1 or self._waits()):
                    posed = await self._place_some()
                break
        return solution_of(*posed, f"{self._ve.name} cannot be placed").plan

    async def _make_space(self) -> bool:
        vms = with_hardware_of(self.booted, self.as_placed().vms)
        present = tuple(vm for vm in vms if vm.id in self._here)
        missing = tuple(vm for vm in vms if vm.id in self.images and vm.id not in self._here)
        # Migrations take time, so a failover first starts the VMs that need none.
        if self._request.event != "start" and not all(vm.counted for vm in missing):
            return False
        # If there are too few devices for all VMs, one more may still start.
        for starting in dict.fromkeys((missing, missing[:1])):
            if await make_space(self._ctx, self._survey, replace(self._ve, vms=present + starting)):
                return True
        return False

    def _without_growth(self) -> dict[str, VmSpec]:
        """The lost VMs whose pending memory is larger, with the memory that they had."""
        had_mib = {} if self._request.event == "start" else self._ve.booted_mib or {}
        vms = (vm for vm in self.as_placed().vms if vm.id in had_mib and vm.id in self.images)
        return {vm.id: replace(vm, memory_mib=had_mib[vm.id]) for vm in vms}

    async def _let_leave(self) -> None:
        """Allow suspended VMs that have a checkpoint to resume on other hosts."""
        origins = await newest(self._ctx.calls, self._ve)
        self._leaving = {vm: node for vm, node in self._suspended.items() if vm in origins.asleep}
        self._with_memory |= self._leaving.keys()
        self.images |= {vm: origins.images[vm] for vm in self._leaving}
        self.data |= origins.data
        self._saved |= origins.saved

    async def _place_some(self) -> Posed:
        """Place as many VMs as possible. The reconciler retries the others.

        A group that does not fit is split in halves, so one VM without a place does not block the rest.
        """
        self.whole = False
        kept: dict[str, str] = {}
        placed: Posed | None = None
        left = [tuple(self.images.items())]
        while left:
            group = left.pop()
            self.images = kept | dict(group)
            posed = await self._place()
            if not posed.failure:
                kept, placed = self.images, posed
            elif len(group) > 1:
                half = len(group) // 2
                left += [group[half:], group[:half]]
        self.images = kept
        if placed is None and self._waits():
            return await self._place()
        return placed or posed

    def _waits(self) -> bool:
        return any(instance.state is not VmState.RUNNING for instance in self._here.values())

    async def _place(self) -> Posed:
        asleep = [vm for vm in self._suspended if vm not in self.images]
        vms = with_hardware_of(self.booted, self.as_placed().vms)
        part = tuple(vm for vm in vms if vm.id in self._here or vm.id in self.images)
        ve = on_any_driver(replace(self._ve, vms=part), self.images.keys() - self._with_memory)
        sizes_mib = {
            vm.id: self._unsaved_mib(vm) for vm in part if vm.id in self._near and vm.id in self.images
        }
        fences = [Constraint("fence", (vm,), (self._near[vm],)) for vm in sizes_mib]
        if self._fenced:
            ve = replace(ve, constraints=(*ve.constraints, *fences))
        else:
            wishes = [disk_locality_rule(vm, (self._near[vm],), mib) for vm, mib in sizes_mib.items()]
            ve = replace(ve, constraints=with_weaker_rules(ve.constraints, wishes))
        pose = partial(wake_problem, ve=ve, asleep=asleep, near=tuple(self._near) if self._fenced else ())
        # VMs rather go to other hosts than overload the ones that have their memory or small disks.
        sleeps = self._suspended and self._leaving is None
        overload = None if sleeps or (fences and self._fenced) else partial(pose, overload=True)
        if not sleeps and max(sizes_mib.values(), default=0) >= LARGE_MIB:
            pose, overload = partial(pose, overload=True), None
        try:
            return await self._ctx.placer.place(
                without(self._survey, self._leaving or ()), pose, ve, overload
            )
        except HostsAsleep as need:
            if self._request.event:
                raise
            # A failover does not wait: it starts the VMs that fit, and the reconciler retries the others.
            self._ctx.world.send(POWER_SAVER, need.order(0))
            self._survey = replace(self._survey, asleep={}, waking=())
            return await self._place()

    async def _free(self, vm: str) -> None:
        try:
            await ownership.free(self._ctx.calls, vm)
        except LucError as error:
            raise Refused(error.message, hint=RETRY_HINT) from None


def with_hardware_of(booted: Mapping[str, VmSpec], vms: Iterable[VmSpec]) -> tuple[VmSpec, ...]:
    return tuple(as_booted(booted[vm.id], vm) if vm.id in booted else vm for vm in vms)


def _vms_in_state(here: Mapping[str, Instance], state: VmState) -> dict[str, str]:
    """The VMs in a state, and where they are."""
    return {vm: instance.node or "" for vm, instance in here.items() if instance.state is state}


def starts_of(plan: Plan, with_memory: Iterable[str]) -> list[Boot | Resume]:
    """The plan's boots and resumes. VMs in `with_memory` resume instead of booting."""
    starts = [step.action for step in plan.actions if isinstance(step.action, Boot | Resume)]
    return [Resume(each.vm, each.node) if each.vm in with_memory else each for each in starts]


async def kill_vms(ctx: TrackerContext, where: Mapping[str, str], cause: str) -> None:
    """Kill these VMs and clear their ownership records, so that other hosts may start them."""
    answers = await ctx.act({vm: Kill(vm, node) for vm, node in where.items()}, where, cause)
    check_answers(answers, where, "{vm} did not end: {why}", RETRY_HINT)
    for vm in answers:
        await ownership.give_up(ctx.calls, vm, where[vm])


def resume_plan(paused: Mapping[str, str], starts: Sequence[Boot | Resume] = ()) -> Plan:
    """Plan the `starts`, then unpause the resumed and the `paused` VMs (VM -> host) at one instant."""
    steps = [PlannedAction(number, action) for number, action in enumerate(starts)]
    waiting = dict(paused)
    woken = [step for step in steps if isinstance(step.action, Resume)]
    if len(woken) + len(paused) > 1:
        for step in woken:
            vm, node = step.action.vm, nodes_of(step)[0]
            steps.append(PlannedAction(len(steps), Pause(vm, node), (step.number,)))
            waiting[vm] = node
    before = tuple(range(len(steps)))
    for vm, node in waiting.items():
        steps.append(PlannedAction(len(steps), Unpause(vm, node), before))
    return Plan(tuple(steps))
