"""Checks rules at one instant, and narrows rules to a part of the cluster."""

from __future__ import annotations

from collections.abc import Container, Iterable
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from lucos.model import Constraint
from lucos.placement.constraints import meaning_of
from lucos.placement.moment import Moment


def broken(rule: Constraint, moment: Moment) -> str:
    """Why `rule` does not hold at `moment`; empty when it does.

    VMs and hosts outside the moment's cluster are ignored. Kinds that this release does not know always hold.
    """
    known = narrowed(rule, moment.cluster.vms, moment.cluster.nodes).rule
    breach = meaning_of(known).broken(known, moment) if known is not None else None
    return f"{rule}: {breach.text}" if breach else ""


class Narrowed(msgspec.Struct, frozen=True):
    """A rule narrowed to a part of the cluster, or None. `blind`: VMs or hosts outside can break it too."""

    rule: Constraint | None
    blind: bool = False


def narrowed(rule: Constraint, vms: Container[str], nodes: Iterable[str]) -> Narrowed:
    """Restrict `rule` to the known VMs and hosts. Assumes that no other VM runs on these hosts."""
    here = dict.fromkeys(nodes)
    kept = replace(
        rule,
        vms=_of(rule.vms, vms),
        nodes=_of(rule.nodes, here),
        sets=tuple(part for names in rule.sets if (part := _of(names, vms))),
        groups=tuple(part for names in rule.groups if (part := _of(names, here))),
    )
    kind = meaning_of(rule)
    if rule.members and max(len(kept.vms), len(kept.sets)) < kind.fewest:
        return Narrowed(None)
    # Unknown VMs are on other hosts, so they do not affect a total over the known hosts.
    seen = replace(kept, vms=rule.vms) if kind.total else kept
    # Known VMs are on known hosts, so the other hosts that they may use cannot break the rule.
    seen = replace(seen, nodes=rule.nodes, groups=rule.groups) if kind.confines else seen
    blind = not kind.local and seen != rule
    if (rule.nodes or rule.groups) and not (kept.nodes or kept.groups):
        if not kind.confines:
            return Narrowed(None)
        nowhere = Constraint(
            "ban", kept.members, tuple(here), rule.continuous, weight=rule.weight, label=rule.label
        )
        return Narrowed(nowhere, blind)
    return Narrowed(kept, blind)


def _of(names: tuple[str, ...], known: Container[str]) -> tuple[str, ...]:
    return names if all(name in known for name in names) else _one(tuple(n for n in names if n in known))


@lru_cache(maxsize=4096)
def _one(names: tuple[str, ...]) -> tuple[str, ...]:
    """Intern equal tuples, because the checker caches by identity."""
    return names


def applies_to_vm(rule: Constraint, vm: str) -> bool:
    """Whether `vm` is bound by `rule`; a rule that names no VM binds all."""
    return not rule.members or vm in rule.members
