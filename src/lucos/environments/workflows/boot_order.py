"""The order in which VEs come back after a power cut: `after` in their files.

A VE none of whose VMs runs waits until the guests of the VEs that it names are up. Commands never wait.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

from lucos.actors import address
from lucos.actors.conversation import together
from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.environments.context import TrackerContext
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import find_ve
from lucos.environments.records.ves import VES
from lucos.environments.workflows.restart import WAITING
from lucos.model import Outcome, VeState, VirtualEnvironment
from lucos.model.lifecycle import HOLDING
from lucos.model.names import spelled
from lucos.resources.messages import HOST, CheckBoots

Ves = Mapping[str, VirtualEnvironment]


def checked_after(ve: VirtualEnvironment, known: Iterable[VirtualEnvironment]) -> tuple[str, ...]:
    """The VE's `after`, with the recorded spellings. Raises `InputError` for an unknown name or a cycle."""
    ves = {each.name: each for each in known if each.state is not VeState.TERMINATED} | {ve.name: ve}
    names: dict[str, None] = {}
    for typed in ve.after or ():
        if not (name := typed if typed in ves else spelled(typed, ves)):
            others = sorted(ves.keys() - {ve.name})
            choices = f"; there are: {listed(others)}" if others else ""
            hint = f"run {typed} first, or take it out of after{choices}"
            raise InputError(f"{ve.name} is to start after {typed}, and no VE has that name", hint=hint)
        if way := _way(ves, name, ve.name):
            cycle = " after ".join((ve.name, *way))
            hint = "take one of them out of the other's after"
            raise InputError(f"{ve.name} would wait for itself: {cycle}", hint=hint)
        names[name] = None
    return tuple(names)


def _way(ves: Ves, start: str, goal: str) -> tuple[str, ...]:
    """The shortest chain of `after` from `start` to `goal`, with both; empty if there is none."""
    ways, seen = [(start,)], {start}
    for way in ways:
        if way[-1] == goal:
            return way
        for name in ves[way[-1]].after or () if way[-1] in ves else ():
            if name not in seen:
                seen.add(name)
                ways.append((*way, name))  # type: ignore[arg-type]
    return ()


def _predecessors(ve: VirtualEnvironment, ves: Ves) -> list[VirtualEnvironment]:
    """The VEs in `after` that should be running.

    Cycles, which concurrent commands can create, are ignored.
    """
    named = (ves[name] for name in ve.after or () if name in ves)
    running = (each for each in named if each.state in (VeState.RUNNING, VeState.WAITING))
    return [each for each in running if not _way(ves, each.name, ve.name)]


class Guests:
    """What a survey shows of guests: which are `awake`, and the hosts of those that are still `booting`."""

    def __init__(self, survey: Surveyed) -> None:
        snapshots = survey.snapshots
        self.awake = {vm for vm, (_, state) in survey.away.items() if state in HOLDING}
        self._steady = {i.spec.id for s in snapshots.values() if not s.recovers for i in s.instances}
        self._reported = {i.spec.id for s in snapshots.values() for i in s.instances}
        for snapshot in snapshots.values():
            self.awake.update(
                snapshot.incoming, (i.spec.id for i in snapshot.instances if i.state in HOLDING)
            )
        self.booting = {vm: node for node, snapshot in snapshots.items() for vm in snapshot.booting or ()}

    def is_down(self, ve: VirtualEnvironment) -> bool:
        return ve.state is VeState.RUNNING and self.awake.isdisjoint(vm.id for vm in ve.vms)

    def wait_for(self, ve: VirtualEnvironment, first: VirtualEnvironment) -> str:
        """Why `ve` waits for the VE `first`; "" if it does not."""
        vms = [vm.id for vm in first.on]
        if not (self.awake & self._steady).isdisjoint(vms):
            # `first` kept running, so this is no power cut. A VM that waits for its host must not block a
            # failover.
            vms = [vm.id for vm in first.on if vm.leased or vm.id in self._reported]
        if absent := [vm for vm in vms if vm not in self.awake]:
            why = f"{listed(absent, 3)} {'does' if len(absent) == 1 else 'do'} not run yet"
        elif any(vm in self.booting for vm in vms):
            why = "its guests boot"
        else:
            return ""
        return f"waits for {first.name}: {why}; luc start {ve.name} does not wait"


def waits_in(survey: Surveyed) -> dict[str, str]:
    """The VEs that wait for others, each with the reason. The survey must be of all hosts."""
    if not (ordered := [ve for ve in survey.ves if ve.after]):
        return {}
    guests, ves = Guests(survey), {ve.name: ve for ve in survey.ves}
    down = (ve for ve in ordered if guests.is_down(ve))
    reasons = ((ve, guests.wait_for(ve, first)) for ve in down for first in _predecessors(ve, ves)[::-1])
    return {ve.name: why for ve, why in reasons if why}


async def _read_chain(ctx: TrackerContext, ve: VirtualEnvironment) -> Ves:
    """The VE, and the VEs that it starts after, directly or through others."""
    ves, asked = {ve.name: ve}, {ve.name}
    while names := sorted({name for each in ves.values() for name in each.after or ()} - asked):
        asked.update(names)
        found = await together([partial(VES.get, ctx.calls, name) for name in names], len(names))
        ves |= {each.name: each for each in found if each}
    return ves


async def held_back(
    ctx: TrackerContext, ve: VirtualEnvironment, survey: Surveyed, *, ordered: bool = True
) -> tuple[Outcome, ...]:
    """One outcome that says for what the VE waits; none if its VMs may start. `ordered`: obey `after`."""
    if ctx.boot_hold and (why := ctx.boot_hold(ve)):
        return (Outcome(ve.name, False, WAITING, error=f"{why}; luc start {ve.name} does not wait"),)
    if not (ordered and ve.after and Guests(survey).is_down(ve)):
        return ()
    reasons = []
    for first in _predecessors(ve, await _read_chain(ctx, ve)):
        seen = await ctx.survey(first.name, other_ves=False) if survey.partial else survey
        guests = Guests(seen)
        reasons.append(guests.wait_for(ve, find_ve(seen, first.name) or first))
        booting = [vm.id for vm in first.on if vm.id in guests.booting]
        for node in sorted({guests.booting[vm] for vm in booting}):
            vms = tuple(vm for vm in booting if guests.booting[vm] == node)
            ctx.world.send(address(node, HOST), CheckBoots(vms))
    return tuple(Outcome(ve.name, False, WAITING, error=why) for why in reasons if why)[:1]
