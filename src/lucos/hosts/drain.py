"""What a drain waits for, and how it is undone. Reboots and power-offs drain too."""

from __future__ import annotations

from collections.abc import Mapping

from lucos.common.errors import Unreachable
from lucos.common.plain import counted, listed
from lucos.control.context import Context
from lucos.control.orders import abort_moves, set_draining
from lucos.control.queries.trackers import survey_of
from lucos.resources.messages import Snapshot

IDLE_S = 300.0
"""A drain gives up after this time without `work_ahead`."""
_QUIET_ROUNDS = 3


def work_on(host: Snapshot) -> str:
    """The running work that keeps a host from being empty, or "". Such work fails by itself if it stalls."""
    work = dict.fromkeys(host.starting, "start") | dict.fromkeys(host.incoming, "arrival")
    for view in host.vms:
        if view.migrating_to or view.doing:
            work[view.instance.spec.id] = "migration" if view.migrating_to else view.doing
    return listed([f"the {what} of {vm}" for vm, what in sorted(work.items())], 3)


def work_ahead(snapshots: Mapping[str, Snapshot], node: str) -> str:
    """As `work_on`, or else another host's migration, which may occupy the scheduler or a destination."""
    if node not in snapshots:
        return ""
    others = (f"the migration of {vm}" for host in snapshots.values() for vm in sorted(_migrating(host)))
    return work_on(snapshots[node]) or next(others, "")


async def undo_drain(context: Context, before: Snapshot) -> str:
    """Undo a drain and describe the result. Migrations already running in the snapshot `before` continue."""
    node = before.node.name
    if before.node.draining:
        return f"{node} was drained before, so its VMs continue to leave: luc host undrain {node} stops that"
    await set_draining(context.agent, node, False, context.caller.name)
    quiet = kept = 0
    while quiet < _QUIET_ROUNDS:  # after an aborted migration, the scheduler may start the next one
        if (now := (await survey_of(context.agent)).snapshots.get(node)) is None:
            raise Unreachable(f"{node} does not answer", hint="luc ps shows whether its VMs still migrate")
        moving = _migrating(now) - _migrating(before)
        quiet, kept = 0 if moving else quiet + 1, len(now.vms)
        await abort_moves(context, node, sorted(moving))
    return f"{node} takes VMs again, and keeps {counted(kept, 'VM')}"


def _migrating(host: Snapshot) -> set[str]:
    return {view.instance.spec.id for view in host.vms if view.migrating_to}
