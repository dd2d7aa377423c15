"""Restricts a VE's rules to its own VMs, and finds the rules of each VM."""

from __future__ import annotations

from collections.abc import Iterable

from lucos.model import Constraint
from lucos.placement.constraints import meaning_of
from lucos.placement.preparation.contradictions import named


def own_rules(rules: Iterable[Constraint], vms: Iterable[str], notes: list[str]) -> list[Constraint]:
    """Restrict `rules` to the VE's `vms`. A rule that binds only other VEs adds a warning to `notes`."""
    mine, found = tuple(vms), []
    for rule in rules:
        if own := meaning_of(rule).own(rule, mine):
            found.append(own)
        else:
            notes.append(f"{named(rule)} has no effect: it is about VMs of other VEs")
    return found


def by_vm(rules: Iterable[Constraint], vms: Iterable[str]) -> dict[str, tuple[Constraint, ...]]:
    """The rules that name each VM, in order. A rule that names no VM binds all."""
    found: dict[str, list[Constraint]] = {vm: [] for vm in vms}
    for rule in rules:
        for vm in dict.fromkeys(rule.members) or found:
            if vm in found:
                found[vm].append(rule)
    return {vm: tuple(mine) for vm, mine in found.items()}
