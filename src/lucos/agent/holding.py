"""Which images a host keeps copies of: those from which VMs would start again on it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from lucos.actors.ports import REGISTRY, RegistryGet, RegistryReply
from lucos.actors.real import RealRuntime
from lucos.agent.disks import DiskService
from lucos.environments import checkpoints
from lucos.environments.records import PREFIX as VES
from lucos.errors import Unreachable
from lucos.model import Restart, RestartFrom, VeCheckpoint, VeState, VirtualEnvironment
from lucos.resources.records import TIMEOUT_S, decode

LOOK_S = 10.0
MANY_HOSTS = 10
"""With so many hosts each looks half as often, and so on."""


def images_to_hold(ves: Iterable[VirtualEnvironment], found: Sequence[VeCheckpoint]) -> list[str]:
    """The images, or versions made by the checkpoints `found`, of all VMs that are started again."""
    images: dict[str, None] = {}
    for ve in ves:
        if ve.reliability.restart is Restart.NEVER or ve.state is VeState.TERMINATED:
            continue
        kept = ve.reliability.restart_from is RestartFrom.CHECKPOINT
        own = [checkpoint for checkpoint in found if kept and checkpoint.ve.name == ve.name]
        last = checkpoints.last_with_each(own, ve)
        for vm in ve.vms:
            images[last[vm.id].disks[vm.id] if vm.id in last else vm.image] = None
    return [image for image in images if image]


async def keep_holding(runtime: RealRuntime, disks: DiskService, present: Callable[[], list[str]]) -> None:
    """Tell the disk service what is needed, as long as this runs."""
    while True:
        try:
            ves, checkpointed = [
                await runtime.ask(REGISTRY, partial(RegistryGet, prefix=prefix), TIMEOUT_S)
                for prefix in (VES, checkpoints.PREFIX)
            ]
        except Unreachable:
            pass
        else:
            assert isinstance(ves, RegistryReply)
            assert isinstance(checkpointed, RegistryReply)
            known, error = decode(ves, VirtualEnvironment)
            found, wrong = decode(checkpointed, VeCheckpoint)
            if not (error or wrong):
                await asyncio.to_thread(disks.hold, images_to_hold(known, found))
        await asyncio.sleep(LOOK_S * (1 + len(present()) / MANY_HOSTS))
