"""Reads and changes the registry's records of volumes, and has the store carry out their tasks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Container, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from lucos.actors import Calls, address
from lucos.actors.conversation import together
from lucos.actors.disks import ChangeImage, ImagesFound, ImageTask, LookUpImages, Verb
from lucos.actors.ports import HYPERVISOR, Performed
from lucos.common.errors import LucError, UnknownObject, Unreachable, from_wire
from lucos.model import DataDisk
from lucos.model.lifecycle import VolumeState
from lucos.registry.client import NO_WRITE, NoWrite, compare_and_swap
from lucos.registry.table import OnSplit, Owner, Table
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.lineage import Lineage
from lucos.volumes.messages import ANSWER_S, CheckVolumes

VOLUMES = Table("volume/", Lineage, owner=Owner.VE, on_split=OnSplit.DIVIDE)
STORE_S = 60.0
"""Timeout for an answer or a progress report from the store."""
AT_ONCE = 8


class DiskRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A data disk, attached to `vm` ("": detached). `done` names a running command that blocks attaching.

    `owner` is the user who created the disk; "" if an earlier release wrote the record.
    `former_serial`: the UUID of the VM whose guest knew this copy by another name, and that name.
    """

    disk: DataDisk
    vm: str = ""
    done: str = ""
    owner: str = ""
    tags: tuple[str, ...] = ()
    former_serial: tuple[str, str] | None = None


DISKS = Table("disk/", DiskRecord, owner=Owner.DISK)


def key_of(name: str) -> str:
    return VOLUMES.key(f"{name}/")


async def read_lineages(calls: Calls, prefix: str = "") -> dict[str, Lineage]:
    """The records whose names begin with `prefix`."""
    found = (VOLUMES.value(record) for record in await VOLUMES.records(calls, prefix))
    return {lineage.name: lineage for lineage in found}


async def read_lineage(calls: Calls, name: str) -> Lineage:
    return await change(calls, name, lambda unchanged: unchanged)


async def read_named(calls: Calls, names: Collection[str]) -> dict[str, Lineage]:
    """Read the records of these volume names, with one request per VE."""
    ves = Counter(name.partition(".")[0] for name in names)
    prefixes = {f"{ve}." if ves[ve] > 1 else f"{name}/" for name in names for ve in name.split(".")[:1]}
    parts = await together([partial(read_lineages, calls, each) for each in sorted(prefixes)], AT_ONCE)
    return {name: lineage for part in parts for name, lineage in part.items() if name in names}


async def change(
    calls: Calls, name: str, step: Callable[[Lineage], Lineage], *, likely_new: bool = False
) -> Lineage:
    """Replace a record with the result of `step`, which gets an empty one if there is none.

    It writes nothing if nothing changes. Raises the error of `step` or of the registry.
    """
    after = Lineage(name, "")

    def changed(stored: Lineage | None) -> Lineage | NoWrite | None:
        nonlocal after
        before = Lineage(name, new_seed(calls, name)) if stored is None else stored
        after = step(before).tidy().with_uncopied().without_seal_images(before)
        if after == before:
            return NO_WRITE
        ended = not (after.volumes or after.tasks or (after.handover and after.handover.given))
        fenced = before.trash or before.tasks
        if ended and fenced and not any(task.verb is Verb.FORGET for task in before.tasks):
            after, ended = after.queue(Verb.FORGET, name), False
        return None if ended else after

    await compare_and_swap(calls, key_of(name), Lineage, changed, likely_new=likely_new)
    return after


async def given_away(calls: Calls, vms: Collection[str]) -> dict[str, str]:
    """The VMs that another site owns, each with a text for users."""
    return {
        vm: f"it belongs to the site {lineage.handover.site}, which has yet to confirm that; see luc doctor"
        for vm, lineage in (await read_named(calls, vms)).items()
        if lineage.handover and lineage.handover.given
    }


async def clear_tombstones(calls: Calls, ve: str) -> None:
    """Let this site create VMs with the names of VMs that migrated away. No VM of the VE may be migrating."""
    for name, lineage in (await read_lineages(calls, f"{ve}.")).items():
        if lineage.handover:
            await change(calls, name, partial(replace, handover=None))


def new_seed(calls: Calls, name: str) -> str:
    return blake2b(f"{name} {calls.number()}".encode(), digest_size=6).hexdigest()


async def finish_tasks(calls: Calls, lineage: Lineage) -> Lineage:
    """Run the record's store tasks. A failed task raises, and stays queued unless it can never succeed."""
    while lineage.tasks:
        task = lineage.tasks[0]
        try:
            version = await _run_task(calls, task)
        except UnknownObject:
            if task.verb is Verb.REVERT:  # it would block its volume for ever
                await change(calls, lineage.name, partial(Lineage.failed, task=task))
            raise
        lineage = await change(calls, lineage.name, partial(Lineage.done, task=task, version=version))
    return lineage


async def _run_task(calls: Calls, task: ImageTask) -> int:
    if task.verb is not Verb.PROMOTE:
        return (await change_image(calls, task)).version
    with suppress(LucError):  # then the repairer makes the twin
        for host in (await change_image(calls, task)).images[:1]:
            ask_to_report(calls, host, task.image)
    return 0


def ask_to_report(calls: Calls, host: str, name: str) -> None:
    """The answer does not matter: a host that misses this reads the record later."""
    calls.ask(address(host, VOLUME_MANAGER), partial(CheckVolumes, names=(name,)), ANSWER_S, lambda _: None)


async def change_image(calls: Calls, task: ImageTask) -> Performed:
    answer: Performed | None = await calls.reply(HYPERVISOR, partial(ChangeImage, task=task), STORE_S)
    if answer is None:
        raise Unreachable("the image store does not answer", hint="luc doctor checks it")
    if not answer.ok:
        raise from_wire(answer.kind, answer.error)
    return answer


async def release_pins(calls: Calls) -> None:
    """Unpin the base images of each removed host that no volume refers to any more."""
    # In this order: the records name a host as removed before the store does.
    if hosts := (await change_image(calls, ImageTask(Verb.UNPIN))).images:
        lineages = (await read_lineages(calls)).values()
        awaited = {host for lineage in lineages for volume in lineage.volumes for host in volume.removed}
        for host in sorted({*hosts} - awaited):
            await change_image(calls, ImageTask(Verb.UNPIN, source=host))


async def look_up(calls: Calls, names: Collection[str]) -> ImagesFound:
    """Look up these volumes' images in the store. Raises `Unreachable` if the store does not answer."""
    question = partial(LookUpImages, names=tuple(names))
    found: ImagesFound | None = await calls.reply(HYPERVISOR, question, STORE_S)
    if found is None or found.error:
        raise Unreachable(found.error if found else "the image store does not answer", hint="luc doctor")
    return found


async def with_replicas(
    calls: Calls, lineages: Mapping[str, Lineage], absent: Container[str]
) -> dict[str, Lineage]:
    """These records, with the store's replica information for volumes whose host is `absent` or removed.

    A record is only as new as its host's last report. The result must never be written back.
    """
    found = dict(lineages)
    volumes = {
        name: volume
        for name, lineage in lineages.items()
        if (volume := lineage.current) and volume.replicated and not volume.fresh
        if (volume.hosts[-1] in absent if volume.hosts else volume.state is VolumeState.LOST)
    }
    with suppress(Unreachable):
        for name, image in (await look_up(calls, volumes)).images.items() if volumes else ():
            volume = volumes[name]
            needs_none = not image.open or (volume.heir and image.writer == volume.heir)
            now = volume.off_hosts("revert") if needs_none else replace(volume, replica=image.replica)
            found[name] = lineages[name].put(now)
    return found
