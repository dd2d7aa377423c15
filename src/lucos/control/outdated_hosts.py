"""Guards against a host that has missed an offline upgrade: its release is too old to run beside this one.

Such a host drops unknown fields from the records that it writes, and may save data without announcing it.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from lucos.common.errors import Refused
from lucos.common.plain import listed
from lucos.common.releases import PREVIOUS_RELEASE, upgrade_paths
from lucos.compat.gc_hold import hold
from lucos.control.agent import AgentContext
from lucos.control.controller import Controller
from lucos.model import VmSpec
from lucos.model.vm.fields import SETTINGS


async def hold_collections(agent: AgentContext) -> None:
    """Block this host's garbage collection while a host is outdated. An offline one may return."""
    hold(Path(agent.config.agent.state_dir), listed(await agent.roster.read_outdated(), 3))


async def refuse_beside_outdated(agent: AgentContext) -> None:
    """Raise `Refused` while an outdated host runs. Reads the registry only to confirm a refusal."""
    roster = agent.roster
    suspects = [host for host in roster.outdated if host in agent.present() or host in roster.unrecorded]
    if suspects and (running := [host for host in await roster.read_outdated() if host in suspects]):
        why = (
            f"LUC OS on {listed(running, 3)} is older than {PREVIOUS_RELEASE}, so the cluster refuses changes"
        )
        raise Refused(why, hint=upgrade_paths())


async def refuse_newer_settings(agent: AgentContext, vms: Sequence[VmSpec]) -> None:
    """Raise `Refused` if a VM has a setting that a host would drop, as during a rolling upgrade."""
    for row in SETTINGS:
        vm = next(filter(row.is_new_in, vms), None) if row.since else None
        if vm and (older := await agent.roster.older_than(row.since)):
            why = f"{row.requirement(vm)}, but it is older on {listed(older, 3)}"
            raise Refused(why, hint=f"run luc cluster upgrade first, or leave {row.name} out")


class ReleaseWatcher(Controller):
    """Polls until no host is outdated. None can join afterwards.

    Polling is fast enough: collection starts minutes after a disk service starts or a disk is freed.
    """

    name = "upgrades"
    initial_delay_s = 3.0
    period_s = 10.0

    def __init__(self, agent: AgentContext) -> None:
        super().__init__()
        self._agent = agent
        self._all_upgraded = False

    async def step(self) -> None:
        if not self._all_upgraded:
            await hold_collections(self._agent)
            self._all_upgraded = not (self._agent.roster.outdated or self._agent.roster.unrecorded)
