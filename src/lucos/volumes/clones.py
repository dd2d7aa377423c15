"""Creates a volume beside another's disk. From then on it is an ordinary stopped volume with one copy."""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from lucos.actors import Calls, address
from lucos.actors.disks import CloneDisk
from lucos.actors.ports import Performed
from lucos.common.errors import AlreadyExists, Stale, Unreachable, from_wire
from lucos.model.lifecycle import VolumeState
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.records import STORE_S, read_named
from lucos.volumes.transfers import check


async def clone_volume(calls: Calls, order: CloneDisk, gone: Container[str]) -> None:
    """Finds the disk by the order's `seal` or `former`. Raises `Stale` if it is not there, or leaves."""
    host, former = found = await _find(calls, order, gone)
    answer: Performed | None = await calls.reply(
        address(host, VOLUME_MANAGER), lambda call_id: replace(order, call_id=call_id, former=former), STORE_S
    )
    failed = f"{host} cannot copy {display_name(order.original)}"
    if answer is None:
        raise Unreachable(f"{failed}: it does not answer", hint="try again")
    if not answer.ok and await _find(calls, order, gone) != found:
        raise Stale(f"{failed}: it has moved meanwhile", hint="try again")
    if not answer.ok:
        raise from_wire(answer.kind, f"{failed}: {answer.error}")
    await check(calls, (await read_named(calls, [order.volume])).values())


async def _find(calls: Calls, order: CloneDisk, gone: Container[str]) -> tuple[str, str]:
    lineages = await read_named(calls, [order.original])
    for host, answer in (await check(calls, lineages.values(), gone)).items():
        for disk in answer.disks if answer else ():
            if (order.seal in disk.seals or order.former == disk.disk) and not disk.left:
                return host, disk.disk
    why = f"{display_name(order.original)} has moved, or its host does not answer"
    raise Stale(f"{why}; no copy was made", hint="try again")


def cloned(order: CloneDisk, node: str, salt: int, lineage: Lineage) -> Lineage:
    """The record with which `node` may create the disk. Its `version` bars a start from the VM's image."""
    if lineage.current or lineage.busy:
        raise AlreadyExists(f"{display_name(lineage.name)} exists already")
    return lineage.claimed().add(
        VolumeState.OPEN,
        disk=lineage.disk_name(salt),
        hosts=(node,),
        version=1,
        begun=True,
        replicated=order.replicated,
    )
