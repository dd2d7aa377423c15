"""Keeps local copies of the images that this host would need for failover."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress

from lucos.cluster.disk_service import DiskService
from lucos.common.errors import Unreachable
from lucos.control.agent import AgentContext
from lucos.control.controller import Controller
from lucos.control.queries.trackers import all_hosts, documents_of
from lucos.environments.records import checkpoints
from lucos.environments.records.ves import VES
from lucos.model import Restart, RestartFrom, VeCheckpoint, VeState, VirtualEnvironment
from lucos.model.vm.volume import seal_of

POLL_S = 10.0
MANY_HOSTS = 10
"""Each further MANY_HOSTS hosts add POLL_S to the polling interval."""


def images_to_hold(ves: Iterable[VirtualEnvironment], found: Sequence[VeCheckpoint]) -> list[str]:
    """The images, or versions from the checkpoints `found`, of all VMs that restart after a failure."""
    images: dict[str, None] = {}
    for ve in ves:
        if ve.reliability.restart is Restart.NEVER or ve.state is VeState.TERMINATED:
            continue
        kept = ve.reliability.restart_from is RestartFrom.CHECKPOINT
        own = [checkpoint for checkpoint in found if kept and checkpoint.ve.name == ve.name]
        last = {vm: each.disks[vm] for vm, each in checkpoints.last_with_each(own, ve).items()}
        for vm in ve.vms:
            image = last.get(vm.id, vm.image)
            # The replica has a seal's data, over the latest version of the volume.
            images[vm.id if vm.id in last and seal_of(image) else image] = None
    return [image for image in images if image]


class StandbyImages(Controller):
    """Sends the disk service the images to keep."""

    name = "standby-images"
    period_s = POLL_S

    def __init__(self, agent: AgentContext, disks: DiskService) -> None:
        super().__init__()
        self._agent, self._disks = agent, disks

    async def step(self) -> None:
        agent = self._agent
        with suppress(Unreachable):
            ves = await documents_of(agent, VES)
            found = await documents_of(agent, checkpoints.CHECKPOINTS)
            await asyncio.to_thread(self._disks.hold, images_to_hold(ves, found))
        hosts, _ = await all_hosts(agent)
        self.period_s = POLL_S * (1 + len(hosts) / MANY_HOSTS)
