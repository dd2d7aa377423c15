"""Asks hosts to upload volumes to the store, and waits for the uploads."""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Mapping
from functools import partial
from math import inf
from typing import NamedTuple

from lucos.actors import Calls, World, address
from lucos.actors.disks import BEHIND, ImageTask, LocalDisk, Verb
from lucos.actors.ports import Checkpoint
from lucos.common.backoff import Backoff
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.plain import listed
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import may_be_volume
from lucos.registry.releases import all_upgraded
from lucos.resources.messages import HOST, VOLUME_MANAGER, Executed
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.messages import ANSWER_S, CheckVolumes, VolumesChecked
from lucos.volumes.outages import UploadWatch
from lucos.volumes.records import STORE_S, change, change_image, look_up, read_named
from lucos.volumes.reports import Duty, duty
from lucos.volumes.seals import find_seals, store_seals

POLLS = Backoff(0.05, 1.0, factor=1.5)
# How long an evacuation tolerates an outage, such as a service restart or a registry leader election.
OUTAGE_S = 30.0

OnProgress = Callable[[str, str], None]
"""Progress callback: receives a volume's name and a progress text."""


Resting = tuple[Volume, LocalDisk]


class Obstacle(NamedTuple):
    """Why a volume cannot be uploaded: `vm` still uses it, or its `hosts` are `silent` or report an error."""

    text: str
    hosts: tuple[str, ...]
    silent: bool = False
    vm: str = ""


class StillCopying(Refused):
    """An upload takes longer than its caller may wait. It continues."""


def notify(world: World, lineage: Lineage) -> None:
    """Tell the hosts of a record that it has changed. They also find that out by themselves, later."""
    for host in sorted({host for volume in lineage.volumes for host in volume.hosts}):
        world.send(address(host, VOLUME_MANAGER), CheckVolumes(0, (lineage.name,)))


async def check(
    calls: Calls, lineages: Iterable[Lineage], gone: Container[str] = (), store: Collection[str] = ()
) -> dict[str, VolumesChecked | None]:
    """Have all hosts that these records name, except those that are `gone`, compare their disks with them."""
    names: dict[str, dict[str, None]] = {}
    for lineage in lineages:
        for host in (host for volume in lineage.volumes for host in volume.hosts if host not in gone):
            names.setdefault(host, {})[lineage.name] = None
    ids = {*store} - {name for mine in names.values() for name in mine}

    def wanted(host: str) -> tuple[str, ...]:
        return tuple(each for each in store if each in ids or each in names[host])

    questions = {
        host: (address(host, VOLUME_MANAGER), partial(CheckVolumes, names=tuple(mine), store=wanted(host)))
        for host, mine in names.items()
    }
    return await calls.replies(questions, ANSWER_S)


async def local_disk(calls: Calls, lineage: Lineage, volume: Volume) -> LocalDisk | None:
    """The volume's disk on its last host, if that answers."""
    answers = await check(calls, [Lineage(lineage.name, lineage.seed, current=volume)], volume.hosts[:-1])
    return _disk_of(volume, (disk for answer in answers.values() if answer for disk in answer.disks))


async def held_disks(calls: Calls, lineages: Iterable[Lineage], gone: Container[str]) -> set[str]:
    """The disks of volumes with replicas that are unused and currently complete on their hosts.

    Also the ids of their seals that a twin in the trash can keep.
    """
    asked = [it for it in lineages if (v := it.current) and (v.replicated or v.asynchronous) and v.hosts]
    answers, held = await check(calls, asked, gone), set()
    for volume in (each.current for each in asked if each.current):
        answer = answers.get(volume.hosts[-1])
        disk = _disk_of(volume, answer.disks) if answer else None
        if disk and disk.whole and not (disk.vm or disk.left or disk.unavailable):
            held.add(volume.disk)
            if (
                disk.seals
                and not (volume.reverting or volume.stale_replica in gone)
                and await all_upgraded(calls)
            ):
                held.update(disk.replicated_seals, filter(volume.has_stale_copy, disk.seals))
    return held


async def wait_stored(
    calls: Calls,
    names: Collection[str],
    tell: OnProgress,
    gone: Iterable[str] = (),
    trashed: Collection[str] = (),
    *,
    or_closed: bool = False,
    patience_s: float = inf,
) -> dict[str, Obstacle]:
    """Upload these volumes to the store, and wait. Returns the obstacle of each volume that fails.

    `trashed` selects volumes in the trash by id, instead of the current ones. With `or_closed`, it is enough
    that one host reports the complete, closed disk. Raises `StillCopying` after about `patience_s`.
    """
    obstacles: dict[str, Obstacle] = {}
    silent, pause_s = set(gone), 0.0
    answers: dict[str, VolumesChecked | None] = {}
    watch = UploadWatch(
        calls, lambda text: tell(min(names), text), patient=patience_s == inf and not or_closed
    )
    while True:
        lineages = await watch.read(partial(read_named, calls, {*names} - obstacles.keys()))
        waiting: list[Lineage] = []
        for name, lineage in lineages.items():
            wanted = (v for v in lineage.volumes if (v.id in trashed if trashed else not v.why))
            if (volume := next(wanted, None)) is None or not volume.hosts:
                continue
            answer = answers.get(volume.hosts[0])
            disk = _disk_of(volume, answer.disks) if answer else None
            if or_closed and volume.is_closed and disk and not disk.unavailable:
                continue
            if obstacle := _obstacle(name, volume, answers, silent, tell):
                obstacles[name] = obstacle
            else:
                waiting.append(Lineage(name, lineage.seed, current=volume))
        if not waiting:
            return obstacles
        if (patience_s := patience_s - pause_s) < 0:
            raise StillCopying(f"{display_name(waiting[0].name)} is being uploaded", hint="try again later")
        await calls.pause(pause_s)
        pause_s = POLLS.after(pause_s)
        closing = or_closed and (not answers or any(map(_is_closing, answers.values())))
        wanted_now = () if closing else trashed or [each.name for each in waiting]
        answers = await check(calls, waiting, silent, wanted_now)
        silent |= watch.silent(answers)


def _is_closing(answer: VolumesChecked | None) -> bool:
    """Whether a disk is about to be complete and closed, without an upload."""
    disks = (it for it in (answer.disks if answer else ()) if it.served and not (it.left or it.unavailable))
    return any(not (it.is_at_rest or it.fetch_error) for it in disks)


async def store_images(
    calls: Calls, images: Collection[str], tell: OnProgress, gone: Collection[str] = ()
) -> None:
    """Update each image that is a seal or the disk of a stopped VM, before the image is read.

    Raises `Refused` if that is impossible. A running VM's image gets its last checkpoint, and is never
    older than its asynchronous replica.
    """
    if seals := await find_seals(calls, images):
        for why in (await store_seals(calls, {*seals.values()}, tell, gone, seals)).values():
            raise Refused(why, hint="try again when luc doctor --all finds nothing wrong")
    if not (names := sorted(set(filter(may_be_volume, images)))):
        return
    obstacles = await wait_stored(calls, names, tell, gone)
    for name, lineage in (await read_named(calls, names)).items():
        volume, older = lineage.current, f"{name}@VERSION is older data, and luc image log {name} lists them"
        if volume and volume.state is VolumeState.CLOSED and name in obstacles:
            raise Refused(obstacles[name].text, hint=f"try again when that is fixed; {older}")
        if volume and volume.state is VolumeState.LOST and volume.removed:
            raise Refused(
                f"the newest data of {display_name(name)} was on {listed(volume.removed)}", hint=older
            )
        if volume and (seal := volume.last_seal):
            for why in (await store_seals(calls, [name], tell, gone, [seal])).values():
                raise Refused(why, hint=f"fix that, or make a new one with luc checkpoint create; {older}")
        if not (volume and volume.state is VolumeState.OPEN):
            continue
        lacks_data = volume.has_unsealed_stop or (await look_up(calls, [name])).images[name].empty
        if lacks_data and (why := await _commit_running(calls, lineage, volume, tell)):
            text = f"the image {name} lacks the data of its VM's last stop: {why}"
            raise Refused(text, hint=f"try again when that is fixed; {older}")


def commit_order(disk: LocalDisk) -> Callable[[int], Checkpoint]:
    """For the host actor of a running disk."""
    data_disk = disk.volume.removesuffix(OF_DISK) if disk.volume.endswith(OF_DISK) else ""
    return partial(Checkpoint, vm=disk.vm, disk=data_disk)


async def _commit_running(calls: Calls, lineage: Lineage, volume: Volume, tell: OnProgress) -> str:
    """Returns why it has failed, or ""."""
    silent = f"{volume.hosts[-1]} does not answer"
    if not (disk := await local_disk(calls, lineage, volume)):
        return silent
    if not (disk.unsaved_bytes or disk.unavailable or disk.restored):
        return ""
    tell(lineage.name, "storing its disk")
    answer: Executed | None = await calls.reply(address(volume.hosts[-1], HOST), commit_order(disk), STORE_S)
    if not (answer and answer.ok):
        return answer.error if answer else silent
    if not (disk.seals or disk.replicated):  # frees the replica
        await change_image(calls, ImageTask(Verb.PROBE, lineage.name, BEHIND, disk.disk))
    await change(calls, lineage.name, partial(Lineage.committed, disk=disk.disk))
    return ""


def _obstacle(
    name: str,
    volume: Volume,
    answers: dict[str, VolumesChecked | None],
    silent: Container[str],
    tell: OnProgress,
) -> Obstacle | None:
    """What blocks the volume's upload; None while a host is working on it or has not been asked yet."""
    quiet = tuple(host for host in volume.hosts if host in silent)
    working = False
    for host in (host for host in volume.hosts if host not in quiet):
        if (answer := answers.get(host)) is None:
            return None
        disk = _disk_of(volume, answer.disks)
        if disk and disk.vm and not disk.left:
            return Obstacle(f"{disk.vm} has {display_name(name)}, on {host}", (host,), vm=disk.vm)
        if disk and disk.unavailable and disk.ended and not disk.left:
            return Obstacle(f"{display_name(name)} is on {host}, where {disk.unavailable}", (host,))
        if why := answer.error or answer.failed.get(name):
            return Obstacle(
                f"{display_name(name)} is only on {host}, which cannot store it now: {why}", (host,)
            )
        # A disk that is not closed waits for confirmation from its possible migration destination.
        working |= not quiet or bool(disk and disk.ended and not (disk.left or volume.is_offered(host, disk)))
        if disk and disk.progress:
            tell(name, disk.progress)
    if working:
        return None
    return Obstacle(f"{display_name(name)} is on {listed(quiet)}, which does not answer", quiet, silent=True)


def _disk_of(volume: Volume, disks: Iterable[LocalDisk]) -> LocalDisk | None:
    return next((disk for disk in disks if disk.disk in (volume.disk, volume.former)), None)


async def wait_empty(
    world: World, calls: Calls, node: str, tell: OnProgress, *, evacuate: bool
) -> tuple[dict[str, str], list[Resting]]:
    """Wait until `node` has handed over its unused disks, except those that the caller must secure or move.

    Returns by volume why a disk is stuck, and those exceptions.
    Disks in the trash or with a replica in sync remain and are not reported, unless `evacuate` is set.
    """
    pause_s, until_s = 0.0, world.now_s() + OUTAGE_S
    since_s: dict[str, float] = {}  # by volume, when it was first stuck
    hopeless: dict[str, str] = {}  # stuck again after `OUTAGE_S`: their next tries are not waited for
    while True:
        await calls.pause(pause_s)
        pause_s = POLLS.after(pause_s)
        try:
            waits, stuck, resting = await _on_their_way(calls, node, tell, hopeless, evacuate=evacuate)
        except LucError:
            if world.now_s() >= until_s:
                raise
            continue
        now_s = world.now_s()
        until_s = now_s + OUTAGE_S
        hopeless = {n: why for n, why in stuck.items() if now_s >= since_s.setdefault(n, now_s) + OUTAGE_S}
        if not waits and hopeless == stuck:
            return stuck, resting


async def _on_their_way(
    calls: Calls, node: str, tell: OnProgress, hopeless: Mapping[str, str], *, evacuate: bool
) -> tuple[bool, dict[str, str], list[Resting]]:
    """Whether a disk is leaving `node` now, and by volume why others are not."""
    stuck, resting, pooled = dict[str, str](), [], await all_upgraded(calls)
    question = partial(CheckVolumes, everything=True, stopped=True, evacuate=evacuate, pooled=pooled)
    answer: VolumesChecked | None = await calls.reply(address(node, VOLUME_MANAGER), question, ANSWER_S)
    if answer is None or answer.error:
        raise Unreachable(f"{node} cannot list its disks: {answer.error if answer else 'no answer'}")
    disks = [disk for disk in answer.disks if disk.left or not disk.vm]
    lineages = await read_named(calls, {disk.volume for disk in disks})
    volumes = {d.disk: lineages[d.volume].of_disk(d.disk, node) for d in disks if d.volume in lineages}
    leaving = [d for d in disks if (v := volumes.get(d.disk)) and (not d.ended or v.is_offered(node, d))]
    moved = [lineages[disk.volume] for disk in leaving]
    others = await check(calls, moved, {node})
    waits = False
    for disk in disks:
        name, volume = disk.volume, volumes.get(disk.disk)
        if (
            volume
            and (volume.why or (volume.is_closed and disk.is_redundant))
            and disk.ended
            and not (evacuate or disk.left)
        ):
            continue
        stays = pooled and disk.stays_in_pools
        if stays and volume and duty(lineages[name], node, disk, lasting=False, wanted=True) is Duty.STORE:
            resting.append((volume, disk))
            continue
        host = volume.hosts[-1] if volume and volume.hosts and disk in leaving else node
        there = others.get(host, answer)
        if why := answer.failed.get(name):
            stuck[name] = f"{display_name(name)} is only on {node}, which cannot store it now: {why}"
        elif there is None or there.error:
            stuck[name] = f"a part of {display_name(name)} is still on {node}, and {host} does not answer"
        elif name in hopeless:
            stuck[name] = hopeless[name]
        else:
            copy = next((each for each in there.disks if each.disk == disk.disk), disk)
            moving = f"{host if host != node else 'its new host'} copies it"
            tell(name, copy.progress or (moving if disk.left else "leaving its host"))
            waits = True
    return waits, stuck, resting
