"""Rebuilds the volume records that `luc cluster recover` has lost, from the hosts' disks and the store."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from lucos.actors import Calls, address
from lucos.actors.disks import StoredImage
from lucos.common.errors import Refused, Unreachable
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.volume import token_of
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage, display_name
from lucos.volumes.messages import ANSWER_S, CheckVolumes, VolumesChecked
from lucos.volumes.records import VOLUMES, change, look_up, read_named


def recovered_value(key: str, value: bytes) -> bytes:
    """A record for the recovered registry, which may have missed that a suspended VM has resumed."""
    with suppress(msgspec.DecodeError):  # no record may prevent a recovery
        lineage = msgspec.json.decode(value, type=Lineage) if VOLUMES.owns(key) else None
        if lineage and lineage.current and (slept := lineage.current.slept):
            return msgspec.json.encode(lineage.with_current(slept=(), maybe_slept=slept))
    return value


async def rebuild_records(calls: Calls, names: Sequence[str], hosts: Iterable[str]) -> dict[str, Lineage]:
    """Return the records of these volumes. Raises `Refused` while a host has a disk that they lack."""
    question, wanted = partial(CheckVolumes, everything=True), {*names}
    answers: Mapping[str, VolumesChecked | None] = await calls.replies(
        {host: (address(host, VOLUME_MANAGER), question) for host in hosts}, ANSWER_S
    )
    lineages = await read_named(calls, wanted)
    unrecorded = {
        (host, disk.volume)
        for host, answer in answers.items()
        for disk in (answer.disks if answer else ())
        if disk.volume in wanted and not (disk.fresh or disk.arriving or disk.left)
        if not (disk.volume in lineages and lineages[disk.volume].of_disk(disk.disk, host))
    }
    for host, name in sorted(unrecorded):
        calls.ask(
            address(host, VOLUME_MANAGER), partial(CheckVolumes, names=(name,)), ANSWER_S, lambda _: None
        )
    if unrecorded:
        host, name = min(unrecorded)
        raise Refused(f"{host} has {display_name(name)}, and has yet to record it", hint="luc doctor --all")
    if missing := [name for name in names if not (name in lineages and lineages[name].current)]:
        with suppress(Unreachable):  # a new VM can start from local copies of its image
            for name, image in (await look_up(calls, missing)).images.items():
                if image.open:
                    lineages[name] = await change(calls, name, partial(_with_lost_writer, image))
    return lineages


def _with_lost_writer(image: StoredImage, lineage: Lineage) -> Lineage:
    """Record the store's writer, which no reachable host has. Its replica can then be promoted."""
    token = token_of(image.writer)
    if lineage.current or lineage.tasks or token is None:
        return lineage
    if lineage.epoch and (token.seed != lineage.seed or token.epoch <= lineage.epoch):
        return lineage  # the writer is older than the record
    lineage = replace(lineage, seed=token.seed, epoch=token.epoch)
    return lineage.add(VolumeState.LOST, disk=image.writer, begun=True, replicated=bool(image.replica))
