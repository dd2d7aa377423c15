"""Merges the plans of the parts into one plan, whose hosts are named SITE/HOST, and divides it again."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Any

from msgspec.structs import replace

from lucos.common.errors import Stale
from lucos.model import Plan, PlannedAction
from lucos.model.ve.changes import Change
from lucos.model.ve.proposal import Proposal


def merged(name: str, proposals: Mapping[str, Proposal], changes: Sequence[Change]) -> Proposal:
    steps: list[PlannedAction] = []
    for site, proposal in proposals.items():
        steps += _renamed(proposal.plan.actions, len(steps), f"{site}/{{}}".format)

    def joined(field: str) -> tuple[Any, ...]:
        return tuple(dict.fromkeys(item for each in proposals.values() for item in getattr(each, field)))

    revisions = " ".join(each.revision for each in proposals.values())
    return replace(
        min(proposals.values(), key=lambda each: each.status == "optimal"),
        ve=name,
        plan=Plan(tuple(steps)),
        settings=(*map(str, changes), *joined("settings")),
        diff=(*changes, *joined("diff")),
        pending=joined("pending"),
        renames=joined("renames"),
        overloads=tuple(
            replace(it, node=f"{site}/{it.node}") for site, each in proposals.items() for it in each.overloads
        ),
        disk_mib={vm: mib for each in proposals.values() for vm, mib in each.disk_mib.items()},
        revision=sha256(revisions.encode()).hexdigest()[:12],
        **{field: joined(field) for field in ("added", "removed", "kept", "rules_added", "rules_removed")},
    )


def divided(plan: Plan, sites: Iterable[str]) -> dict[str, Plan]:
    steps: dict[str, list[PlannedAction]] = {site: [] for site in sites}
    for step in plan.actions:
        site = ",".join({node.rpartition("/")[0] for node in step.action.nodes})
        if site not in steps:
            raise Stale(f"the plan for {step.action.vm} names no site of its VE", hint="run luc plan again")
        steps[site].append(step)
    return {site: Plan(_renamed(own, 0, lambda node: node.rpartition("/")[2])) for site, own in steps.items()}


def _renamed(
    steps: Sequence[PlannedAction], first: int, rename: Callable[[str], str]
) -> tuple[PlannedAction, ...]:
    offset = first - min((step.number for step in steps), default=0)

    def renamed(step: PlannedAction) -> PlannedAction:
        hosts = {field: getattr(step.action, field, "") for field in ("source", "destination", "node")}
        return replace(
            step,
            number=step.number + offset,
            action=replace(step.action, **{field: rename(host) for field, host in hosts.items() if host}),
            depends_on=tuple(number + offset for number in step.depends_on),
        )

    return tuple(map(renamed, steps))
