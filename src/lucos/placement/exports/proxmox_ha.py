"""Turns the HA rules, groups and resources of Proxmox VE into placement rules."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator

from lucos.common.errors import InputError
from lucos.common.plain import listed
from lucos.model import Constraint, VmState
from lucos.placement.exports.ha_manager import HaManager, Preference
from lucos.placement.exports.inventory import Guest, Inventory
from lucos.placement.exports.proxmox_entries import (
    Entries,
    HaGroup,
    HaResource,
    HaRule,
    Resource,
    how_to_add,
    vmid_of,
    words,
)

_SETTLED = ("", "started", "stopped", "ignored", "disabled")
_BUSY = "fence recovery migrate relocate freeze request_start request_start_balance request_stop error queued"
_STATES = (*_SETTLED, *_BUSY.split())
_REQUESTS = ("started", "enabled", "stopped", "disabled", "ignored")
_KINDS = {"node-affinity": ("", "positive", "negative"), "resource-affinity": ("positive", "negative")}


class HaConfig:
    """The HA configuration of an export."""

    def __init__(self, entries: Entries) -> None:
        self._parts = entries.parts
        self._rules = entries.take_with_unknown("rule", HaRule)
        self._groups = entries.take_with_unknown("group", HaGroup)
        resources = entries.take_with_unknown("sid", HaResource)
        self._resources = {vmid_of(each.sid): each for each, _ in resources}
        self._unknown = {vmid_of(each.sid): fields for each, fields in resources if fields}
        if self._groups and "ha/resources" not in self._parts:
            raise InputError(
                "the export has HA groups without their members", hint=how_to_add("ha/resources")
            )

    def vmids(self) -> set[str]:
        """The guests that must exist. Rules may outlive their guests."""
        return {key for key, each in self._resources.items() if each.state != "ignored"}

    def should_run(self, guest: Resource) -> bool:
        """Whether a guest whose status is unknown may be running, or is to be restarted."""
        if self._request(str(guest.vmid)) in ("stopped", "disabled"):
            return False
        return guest.hastate not in ("stopped", "disabled", "request_stop", "error")

    def _request(self, key: str) -> str:
        return self._resources[key].state if key in self._resources else ""

    def add_to(self, found: Inventory, states: dict[str, str]) -> None:
        """Add the rules. `states` has the `hastate` of each guest's number."""
        bound = {g.key: g for g in found.guests if "ignored" not in (self._request(g.key), states[g.key])}
        managed = {g.name for key, g in bound.items() if states[key] or key in self._resources}
        self._add_states(found, [g for g in found.running() if g.key in bound], states)
        rules = [*self._rules, *self._of_groups(found)]
        down = frozenset(host.name for host in found.hosts if host.down)
        closed = down | {host.name for host in found.hosts if host.maintenance}
        wishes, groups = dict[str, Preference](), list[tuple[str, list[Guest]]]()
        apart: list[tuple[str, list[Guest]]] = []
        for rule, unknown in rules:
            keys = dict.fromkeys(map(vmid_of, words(rule.resources)))
            guests, label = [bound[key] for key in keys if key in bound], f"HA rule {rule.rule}"
            names = tuple(guest.name for guest in guests)
            if rule.disable or rule.errors or (rule.type in _KINDS and not guests):
                found.left_out["HA rules that are disabled, in conflict or without guests"] += 1
                continue
            managed.update(names)
            if unknown:
                found.doubt(names, f"{label} has fields that are not understood: {listed(unknown)}")
            if rule.affinity not in _KINDS.get(rule.type, ()):
                found.not_understood[f"{label} ({rule.type} {rule.affinity}".strip() + ")"] = None
                found.doubt(names or [g.name for g in bound.values()], f"{label} is not understood")
                found.pin(names, f"in {label}, which is not understood")
            elif rule.type == "node-affinity":
                tiers = _tiers(rule, [host.name for host in found.hosts])
                if rule.strict:
                    found.rules.append(Constraint("fence", names, sum(tiers, ()), label=label))
                wishes |= {g.name: self._preference(g, label, tiers, closed) for g in guests}
            elif rule.affinity == "negative":
                _separate(guests, label, found)
                apart.append((label, guests))
            else:
                groups = _merged(groups, label, guests)
        for label, guests in groups:
            # One command moves the whole group, so the plan starts its migrations at one instant.
            found.rules.append(
                Constraint("gather", tuple(g.name for g in guests), label=label, relocate=True)
            )
            _inherit(guests, apart, found)
            if wish := next((wishes[g.name] for g in guests if g.name in wishes), None):
                wishes |= {g.name: self._preference(g, wish.label, wish.tiers, closed) for g in guests}
        for why in self._lacking() if managed else ():
            found.notes.append(f"guests are under HA, but {why}")
            found.doubt(managed, why)
        together = {guest.name: label for label, guests in groups for guest in guests}
        found.ha = HaManager(frozenset(managed), closed, down, wishes, together)
        if manual := [guest.name for guest in found.running() if guest.name not in managed]:
            found.unchecked.append(f"who restarts the guests that are not under HA: {listed(manual, 5)}")

    def _lacking(self) -> Iterator[str]:
        if not self._parts & {"ha/rules", "ha/groups"}:
            yield f"the HA rules are not known: {how_to_add('ha/rules')} (before version 9: ha/groups)"
        if "ha/resources" not in self._parts:
            yield f"the HA settings are not known: {how_to_add('ha/resources')}"

    def _add_states(self, found: Inventory, guests: list[Guest], states: dict[str, str]) -> None:
        up, busy = {host.name for host in found.hosts if not host.down}, dict[str, list[str]]()
        for guest in guests:
            state, request = states[guest.key], self._request(guest.key)
            odd = [f"the HA state {state}"] if state not in _STATES else []
            odd += [f"the requested HA state {request}"] if request not in ("", *_REQUESTS) else []
            found.not_understood |= dict.fromkeys(odd)
            for what in (*odd, *(f"the HA field {key}" for key in self._unknown.get(guest.key, ()))):
                found.doubt([guest.name], f"{what} is not understood")
            if state in ("error", "freeze"):
                found.doubt(
                    [guest.name], f"HA recovers no guest in the state {state}: export again after that"
                )
            if state not in _SETTLED and guest.host in up:
                busy.setdefault(state, []).append(guest.name)
        for state, names in busy.items():
            found.pin(names, f"in the HA state {state}")

    def _of_groups(self, found: Inventory) -> Iterator[tuple[HaRule, list[str]]]:
        """Convert HA groups to node-affinity rules, which replace them in Proxmox VE 9."""
        members: dict[str, list[str]] = {}
        for key, resource in self._resources.items():
            if resource.group:
                members.setdefault(resource.group, []).append(key)
        for group, unknown in self._groups:
            if keys := members.pop(group.group, None):
                yield (
                    HaRule(
                        group.group, "node-affinity", ",".join(keys), group.nodes, strict=group.restricted
                    ),
                    unknown,
                )
        if members:
            found.notes.append(f"HA groups that the export lacks have no effect: {listed(members)}")
            lacking = {key for keys in members.values() for key in keys}
            names = [guest.name for guest in found.guests if guest.key in lacking]
            found.doubt(names, "the HA group is not known: add /cluster/ha/groups")

    def _preference(
        self, guest: Guest, label: str, tiers: tuple[tuple[str, ...], ...], closed: Collection[str]
    ) -> Preference:
        wish = Preference(label, guest.host, tiers, True)
        if not (resource := self._resources.get(guest.key)):
            # With failback, HA would have moved the guest already.
            return wish._replace(failback=guest.host in closed or guest.host in wish.best(closed))
        stays = any(group.nofailback for group, _ in self._groups if group.group == resource.group)
        return wish._replace(failback=not stays and resource.failback != 0)


def _tiers(rule: HaRule, hosts: list[str]) -> tuple[tuple[str, ...], ...]:
    """The nodes by priority. Unless the rule is strict, all others follow."""
    ranks = {}
    for node, _, rank in (each.partition(":") for each in words(rule.nodes)):
        if not re.fullmatch(r"[0-9]{0,9}", rank):
            raise InputError(f"HA rule {rule.rule}: the priority {rank!r} of {node} is not a number")
        if node in hosts:
            ranks[node] = int(rank or 0)
    if rule.affinity == "negative":
        ranks = {node: 0 for node in hosts if node not in ranks}
    if not rule.strict:
        ranks = dict.fromkeys(hosts, -1) | ranks
    if not ranks:
        raise InputError(f"HA rule {rule.rule} allows none of the nodes", hint=f"nodes are {listed(hosts)}")
    levels = sorted(set(ranks.values()), reverse=True)
    return tuple(tuple(node for node in ranks if ranks[node] == level) for level in levels)


def _separate(guests: list[Guest], label: str, found: Inventory) -> None:
    """HA also refuses a migration to the node of a stopped member."""
    found.rules.append(Constraint("spread", tuple(guest.name for guest in guests), label=label))
    for off in (guest for guest in guests if guest.state is VmState.READY):
        if others := tuple(g.name for g in guests if g.state is not VmState.READY and g.host != off.host):
            found.planning.append(Constraint("ban", others, (off.host,), label=f"{label}, {off.name}"))


def _inherit(group: list[Guest], apart: list[tuple[str, list[Guest]]], found: Inventory) -> None:
    """A positive affinity inherits its members' negative ones. `gather` covers only running members."""
    stopped = {guest.name for guest in group if guest.state is VmState.READY}
    if not (running := next((guest for guest in group if guest.name not in stopped), None)):
        return
    for label, guests in apart:
        others = [guest for guest in guests if guest not in group]
        if others and any(guest.name in stopped for guest in guests):
            _separate([running, *others], label, found)


def _merged(
    groups: list[tuple[str, list[Guest]]], label: str, guests: list[Guest]
) -> list[tuple[str, list[Guest]]]:
    """Add a positive affinity. HA merges those that share a guest."""
    members, others = {guest.name: guest for guest in guests}, []
    for name, group in groups:
        if any(guest.name in members for guest in group):
            members |= {guest.name: guest for guest in group}
        else:
            others.append((name, group))
    return [*others, (label, list(members.values()))]
