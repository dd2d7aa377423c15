"""Connects a scheduler to a custom policy: queries the policy, and turns its placement into soft rules.

A policy never gives actions. The solver plans, so its checker verifies each plan against all rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from math import inf
from typing import Literal

from msgspec import UnsetType
from msgspec.structs import replace

from lucos import policies
from lucos.actors import Calls, World
from lucos.actors.policy import POLICY, AskPolicy, PolicyAnswered
from lucos.common.plain import amount, lasted, listed
from lucos.model import Constraint, Instance, Migrate, Node, Plan, Resources, Resume, Suspend, VmState
from lucos.model.energy import PowerDraw
from lucos.model.events import EventKind
from lucos.model.migration_cost import move_cost
from lucos.placement.live import with_weaker_rules
from lucos.placement.problem import UNNAMED, Problem
from lucos.policies.settings import GRACE_S, OwnPolicySettings
from lucos.policies.verdict import Verdict

_MARGIN_S = 5.0
_STATES: dict[VmState, Literal["running", "paused", "suspended"]] = {
    VmState.RUNNING: "running",
    VmState.PAUSED: "paused",
    VmState.SLEEPING: "suspended",
}
Hosts = tuple[str, ...]


def host_of(node: Node, available: Resources, power: PowerDraw | UnsetType) -> policies.Host:
    free = (0.0, 0.0) if node.draining else (max(available.cpu_pct, 0.0), max(available.memory_mib, 0.0))
    host = policies.Host(node.name, node.site, *free, node.draining, node.kept_terms.tags)
    return replace(host, watts=power.watts, watts_source=power.source.value) if power else host


def vm_of(vm: Instance) -> policies.Vm:
    return policies.Vm(
        vm.spec.id,
        vm.node or "",
        _STATES.get(vm.state, "waiting"),
        vm.demand.cpu_pct,
        vm.demand.memory_mib,
        vm.spec.cpu,
        vm.disk_mib,
        move_cost(vm).duration_s,
        vm.replica,
        vm.spec.near_to,
    )


class Wishes:
    """A policy's placement for one round. VMs in `due` should go to their hosts; those in `kept` stay."""

    def __init__(self, label: str) -> None:
        self._label = label
        self.due: dict[str, Hosts] = {}
        self.kept: dict[Hosts, list[str]] = {}

    def added_to(self, problem: Problem) -> Problem:
        """Add the placement as soft rules.

        Owners' soft rules outrank it; the implicit disk locality does not.
        """
        fence = partial(Constraint, "fence", continuous=False, label=self._label)
        wishes = [fence((vm,), hosts, weight=1) for vm, hosts in self.due.items()]
        wishes += [fence(tuple(vms), hosts, weight=len(vms)) for hosts, vms in self.kept.items()]
        rules = (
            rule
            for rule in problem.constraints
            if not (rule.weight and rule.label == UNNAMED and rule.vms and rule.vms[0] in self.due)
        )
        return replace(problem, constraints=with_weaker_rules(rules, wishes))


class Adviser:
    """A scheduler's client of the custom policy `name`. `fallback` names the substitute, for events."""

    def __init__(
        self, world: World, calls: Calls, name: str, settings: OwnPolicySettings, fallback: str
    ) -> None:
        self._world = world
        self._calls = calls
        self._name = name
        self._settings = settings
        self._fallback = fallback
        self._sites: dict[str, str] = {}
        self._reported = ("", "")  # version and error
        self._away_s: dict[str, float] = {}  # VM -> since when it is not at its place
        self._offered_s: dict[str, float] = {}  # VM -> when the solver last got its place
        self._rests_s: dict[str, float] = {}  # VM -> until when
        self._unmet: dict[str, str] = {}  # VM -> what an event has said of it

    async def ask(self, state: policies.State) -> Verdict | None:
        """Query the policy; None if the fallback must decide. Emits an event on each failure and recovery."""
        self._sites = {host.name: host.site for host in state.hosts}
        timeout_s = self._settings.timeout_s + GRACE_S + _MARGIN_S
        answer: PolicyAnswered | None = await self._calls.reply(
            POLICY, partial(AskPolicy, state=state), timeout_s
        )
        verdict = answer.verdict if answer else Verdict(error=f"no answer within {timeout_s:g} s")
        if self._reported != (verdict.version, verdict.error):
            self._reported = verdict.version, verdict.error
            if verdict.error:
                text = f"{verdict.error}; {self._fallback} decides instead"
                self._world.emit(EventKind.POLICY_FAILED, self._name, text, version=verdict.version)
            else:
                text = f"decides, in version {verdict.version}"
                self._world.emit(EventKind.POLICY_ACTIVE, self._name, text, version=verdict.version)
        return None if verdict.error else verdict

    def wishes(self, vms: Mapping[str, Instance], places: Mapping[str, Hosts]) -> Wishes:
        """Select the policy's placements that are worth a migration now."""
        now_s, wishes = self._world.now_s(), Wishes(self._name)
        away: dict[str, Hosts] = {}
        for name, hosts in places.items():
            if (vm := vms.get(name)) and vm.node is None:
                wishes.due[name] = hosts
            elif vm and vm.state is VmState.RUNNING and vm.node in hosts:
                wishes.kept.setdefault(hosts, []).append(name)
            elif vm and vm.state is VmState.RUNNING:
                away[name] = hosts
        self._away_s = {name: self._away_s.get(name, now_s) for name in away}
        self._offered_s = {name: at_s for name, at_s in self._offered_s.items() if name in away}
        self._unmet = {name: why for name, why in self._unmet.items() if name in away}
        self._rests_s = {name: until_s for name, until_s in self._rests_s.items() if until_s > now_s}
        moves, large, near = 0, [], []
        # Round-robin, so that infeasible placements do not block the others.
        for name in sorted(away, key=lambda name: self._offered_s.get(name, -inf)):
            vm = vms[name]
            if not (hosts := self._allowed(vm, away[name])):
                near.append(name)
                continue
            hosts = _worth(vm, hosts, now_s - self._away_s[name])
            if not hosts or name in self._rests_s:
                wishes.kept.setdefault((vm.node or "",), []).append(name)
                if not hosts:
                    large.append(name)
            elif (moves := moves + 1) <= self._settings.moves_max:
                wishes.due[name], self._offered_s[name] = hosts, now_s
        self._report_unmet(large, "disks", lambda name: _why_waits(vms[name]))
        self._report_unmet(near, "near", lambda _: "its rule near chooses its site")
        return wishes

    def _allowed(self, vm: Instance, hosts: Hosts) -> Hosts:
        """Keep a VM with a `near` rule at its site. Otherwise the rule would keep migrating it back."""
        site = self._sites.get(vm.node or "")
        return tuple(host for host in hosts if self._sites[host] == site) if vm.spec.near_to else hosts

    def accepts(self, wishes: Wishes, vms: Mapping[str, Instance], plan: Plan, why: str) -> bool:
        """Whether to execute the solver's plan for the policy. `why` is the solver's error, if any."""
        asleep = {step.action.vm for step in plan.actions if isinstance(step.action, Suspend)}
        if any(isinstance(step.action, Resume) and step.action.vm in asleep for step in plan.actions):
            why = "VMs would have to be suspended to free capacity"
        moves = [] if why else [step.action for step in plan.actions if isinstance(step.action, Migrate)]
        arrived = {move.vm for move in moves if move.destination in wishes.due.get(move.vm, ())}
        for name in arrived:
            rest_s = move_cost(vms[name]).duration_s + self._settings.rest_s
            self._rests_s[name] = self._world.now_s() + rest_s
        self._report_unmet(
            [name for name in wishes.due if vms[name].node and name not in arrived],
            "room",
            lambda name: why or f"rules or a lack of capacity keep it from {listed(wishes.due[name], 3)}",
        )
        return not why

    def _report_unmet(self, names: Iterable[str], cause: str, why: Callable[[str], str]) -> None:
        if new := [name for name in names if self._unmet.get(name) != cause]:
            self._unmet |= dict.fromkeys(new, cause)
            more = f"; likewise {listed(new[1:], 3)}" if new[1:] else ""
            text = f"{new[0]} stays: {why(new[0])}{more}"
            self._world.emit(EventKind.POLICY_UNMET, self._name, text, vms=len(new))


def _worth(vm: Instance, hosts: Hosts, wanted_s: float) -> Hosts:
    """The `hosts` worth a migration. With large disks, `wanted_s` must have reached the migration time."""
    if vm.replica in hosts and not move_cost(vm, vm.replica).large:
        return (vm.replica,) if move_cost(vm).worth_after_s > wanted_s else hosts
    return hosts if move_cost(vm).worth_after_s <= wanted_s else ()


def _why_waits(vm: Instance) -> str:
    cost = move_cost(vm)
    until = f"until the policy has wanted that for {lasted(cost.worth_after_s)}"
    return f"its move copies {amount(cost.disk_mib << 20)} of disk, and waits {until}"
