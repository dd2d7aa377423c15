"""Brings up the VMs of a VE that should run: resumes suspended VMs, and restarts lost ones."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from lucos.actors.ports import LAST, LEFT
from lucos.environments.checkpoints import Origins, newest
from lucos.environments.disks import said
from lucos.environments.luc import Luc, check_answers
from lucos.environments.machines import cold, with_board, with_machine_of
from lucos.environments.messages import Surveyed, SwitchVe
from lucos.environments.placing import Posed, solution_of, wake_problem
from lucos.environments.survey import without
from lucos.errors import LucError, Refused
from lucos.model import (
    Boot,
    Instance,
    Kill,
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
from lucos.model.durability import HOST, REPLICATED
from lucos.resources import claims
from lucos.resources.execution import nodes_of
from lucos.resources.repair import why_not

GOES_ON = "the reconciler tries again; luc ve ls shows when it runs"


class Waking:
    """One try. `images` says from which image each VM boots ("": its own), `whole` whether all have room.

    `data` has the versions of data disks for VMs that restart from a checkpoint.
    """

    def __init__(
        self,
        luc: Luc,
        ve: VirtualEnvironment,
        survey: Surveyed,
        here: Mapping[str, Instance],
        request: SwitchVe,
    ) -> None:
        self.images: dict[str, str] = {}
        self.data: dict[str, str] = {}
        self.whole = True
        self._luc = luc
        self._ve = ve
        self._survey = survey
        self._here = here
        self._request = request
        self._suspended = _those(here, VmState.SLEEPING)
        self._with_memory: frozenset[str] = frozenset()  # VMs of `images` that resume saved memory
        self._saved: dict[str, VmSpec] = {}
        self._seed = luc.calls.number()
        self._leaving: dict[str, str] | None = None  # VMs that resume elsewhere -> present host

    async def plan(self, lost: Sequence[str]) -> Plan:
        """Place all VMs, free their ownership records, and return the plan that starts them."""
        paused = _those(self._here, VmState.PAUSED)
        if not (lost or self._suspended):
            return go_on_plan(paused)
        await self._choose_images(lost)
        plan = await self._place_all()
        leaving = self._leaving or {}
        for spec in self._ve.vms:
            # Another host may start a lost VM only after its old owner is off the ownership record.
            if spec.leased and spec.id in self.images and spec.id not in leaving:
                await self._free(spec.id)
        starts = starts_of(plan, self._with_memory)
        for start in starts:
            if leaving.get(start.vm) == start.node:
                del leaving[start.vm], self.images[start.vm]  # it resumes on its own host
        for vm, image in self.images.items():
            if vm in leaving or self._request.event == "start":
                continue
            how = "goes on as it was in" if vm in self._with_memory else "starts again from"
            self._luc.world.emit("vm.lost", vm, f"it was lost, and {how} {said(image)}")
        await end_vms(self._luc, leaving, "it goes on elsewhere")
        return go_on_plan(paused, starts)

    def as_placed(self) -> VirtualEnvironment:
        """The VE with the machines that its VMs need for the way in which they start."""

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
            self._survey = await self._luc.survey()
        return set(filter(without_host, vms))

    async def _choose_images(self, lost: Sequence[str]) -> None:
        ve, gone = self._ve, {*self._request.lost}
        # A VE that has not started yet uses the checkpoint that it was restored to.
        begins = ve.state is VeState.WAITING
        asked = lost and (begins or ve.sleep or (gone and not self._from_image))
        origins = await newest(self._luc.calls, ve) if asked else Origins({})
        self.data |= origins.data
        self._saved |= origins.saved
        # The store's newest copy of a disk can be the memory checkpoint only if nothing is stored in between.
        plain = {spec.id for spec in ve.vms if spec.durability == HOST and not spec.disks}
        whole = origins.asleep | (frozenset() if self._from_image else origins.memory & gone & plain)
        if self._request.event != "resume":
            # Replicated VMs may have resumed and flushed writes before they were lost.
            whole -= {spec.id for spec in ve.vms if spec.durability == REPLICATED}
        # These were running, so their disks will do. A suspended VM waits for a host that suits its memory.
        whole -= await self._stranded(whole - origins.asleep)
        images = {vm: image for vm, image in origins.images.items() if begins or vm in whole}
        self._with_memory = origins.memory & images.keys()
        self.images = {vm: images.get(vm) or self._own(vm) for vm in lost}

    @property
    def _from_image(self) -> bool:
        """Whether failed VMs restart from their images, not from their disks."""
        return self._ve.reliability.restart_from is RestartFrom.IMAGE and self._request.event != "start"

    def _own(self, vm: str) -> str:
        """The marker for booting from the VM's own disk (`LEFT` or `LAST`); "" for its image."""
        ve = self._ve
        fresh = any(spec.id == vm and spec.fresh for spec in ve.vms)
        if fresh or self._from_image or ve.state is VeState.WAITING:
            return ""
        return LAST if vm in self._request.lost else LEFT

    async def _place_all(self) -> Plan:
        """Place all VMs, or as many as possible."""
        if any(self._survey.snapshots[node].node.draining for node in self._suspended.values()):
            await self._let_leave()
        while why_not((posed := await self._place()).answer):
            if self._survey.partial:
                self._survey = await self._luc.survey()
            elif self._leaving is None and self._suspended:
                await self._let_leave()  # not all fit on their present hosts
            elif self._leaving:
                # They do not fit elsewhere either.
                self.images = {vm: image for vm, image in self.images.items() if vm not in self._leaving}
                self._leaving = {}
            else:
                if self.images and (len(self.images) > 1 or self._waits()):
                    posed = await self._place_some()
                break
        return solution_of(*posed, f"{self._ve.name} cannot be placed").plan

    async def _let_leave(self) -> None:
        """Allow suspended VMs whose memory is in the store to resume on other hosts."""
        origins = await newest(self._luc.calls, self._ve)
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
            if not why_not(posed.answer):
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
        part = tuple(vm for vm in self.as_placed().vms if vm.id in self._here or vm.id in self.images)
        ve = replace(self._ve, vms=part)
        pose = partial(wake_problem, ve=ve, asleep=asleep)
        # Suspended VMs rather go to other hosts than overload their own.
        overload = None if self._suspended and self._leaving is None else partial(pose, overload=True)
        return await self._luc.placer.place(without(self._survey, self._leaving or ()), pose, ve, overload)

    async def _free(self, vm: str) -> None:
        try:
            await claims.free(self._luc.calls, vm)
        except LucError as error:
            raise Refused(error.message, hint=GOES_ON) from None


def _those(here: Mapping[str, Instance], state: VmState) -> dict[str, str]:
    """The VMs in a state, and where they are."""
    return {vm: instance.node or "" for vm, instance in here.items() if instance.state is state}


def starts_of(plan: Plan, with_memory: Iterable[str]) -> list[Boot | Resume]:
    """The plan's boots and resumes. VMs in `with_memory` resume instead of booting."""
    starts = [step.action for step in plan.actions if isinstance(step.action, Boot | Resume)]
    return [Resume(each.vm, each.node) if each.vm in with_memory else each for each in starts]


async def end_vms(luc: Luc, where: Mapping[str, str], cause: str) -> None:
    """Kill these VMs and clear their ownership records, so that other hosts may start them."""
    answers = await luc.act({vm: Kill(vm, node) for vm, node in where.items()}, where, cause)
    check_answers(answers, where, "{vm} did not end: {why}", GOES_ON)
    for vm in answers:
        await claims.give_up(luc.calls, vm, where[vm])


def go_on_plan(paused: Mapping[str, str], starts: Sequence[Boot | Resume] = ()) -> Plan:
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
