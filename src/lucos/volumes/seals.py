"""Seals: the disks of a checkpoint, kept as layers on a VM's host and on its replica.

Each seal has an image, which is empty until the seal is uploaded. A host drops a layer only if that image is
complete or deleted, or if another disk confirms that it keeps it. So a lost or outdated record can cause an
upload, but never the loss of a checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors import Calls, address
from lucos.actors.conversation import together
from lucos.actors.disks import BEHIND, ImageTask, LocalDisk, SealDisk, Verb
from lucos.actors.ports import Performed
from lucos.actors.world import Random
from lucos.common.backoff import Backoff
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.common.plain import listed
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, may_be_seal, may_be_volume, seal_image, seal_of
from lucos.registry.releases import all_upgraded
from lucos.resources.messages import VOLUME_MANAGER
from lucos.resources.ownership import HOSTS, VMS
from lucos.volumes.lineage import Lineage, Seal, Volume, display_name
from lucos.volumes.messages import ANSWER_S, CheckVolumes, VolumesChecked
from lucos.volumes.outages import UploadWatch
from lucos.volumes.records import (
    AT_ONCE,
    DISKS,
    STORE_S,
    ask_to_report,
    change,
    change_image,
    finish_tasks,
    look_up,
    read_lineage,
    read_lineages,
    read_named,
)

FOR_CLONE = "for the copy "
"""Stored prefix of the note of a void checkpoint whose disks are being cloned."""
_POLLS = Backoff(0.05, 1.0, factor=1.5)


async def add_seal(
    calls: Calls, name: str, seal: Seal, note: str = "", *, asleep: bool = False, limit: float = inf
) -> bool:
    """Record a seal and create its image, before a host makes it. Returns whether the host may do that."""

    def step(lineage: Lineage) -> Lineage:
        if lineage.current is None or seal.id in lineage.seals:
            return lineage
        if sum(bool(it.hosts) and not (it.temporary or it.head) for it in lineage.current.seals) >= limit:
            return lineage
        backed_up = lineage.current.backed_up or (seal.temporary and not note.startswith(FOR_CLONE))
        slept = (*lineage.current.sleep_seals, seal.id) if asleep else lineage.current.slept
        return lineage.with_current(seals=(*lineage.current.seals, seal), backed_up=backed_up, slept=slept)

    lineage = await change(calls, name, step)
    if not (lineage.current and seal.id in lineage.seals):
        return False
    task = ImageTask(Verb.SEAL, seal_image(seal.id), "" if seal.temporary else name, note=note)
    if (await change_image(calls, task)).version:
        return True
    # A disk that never had a replica or a commit has no image yet.
    prepared = (
        lineage.current.hosts and await all_upgraded(calls) and await seal_stopped(calls, lineage.current, "")
    )
    return bool(prepared and (await change_image(calls, task)).version)


async def number_seal(calls: Calls, name: str, seal: str, note: str) -> Lineage:
    """Give a seal the next version number of its volume. Only after `all_upgraded`."""
    number = (await change_image(calls, ImageTask(Verb.NUMBER, name, seal, note=note))).version
    return (
        await change_seals(calls, [name], lambda it: replace(it, number=number) if it.id == seal else it)
    )[0]


def with_numbers(disks: Mapping[str, str], lineages: Mapping[str, Lineage]) -> dict[str, str]:
    """A checkpoint's disks as users see them: `NAME@NUMBER` in place of `NAME@seal-ID`."""
    shown = dict(disks)
    for name in disks.keys() & lineages.keys():
        if (seal := lineages[name].seals.get(seal_of(disks[name]))) and seal.number:
            shown[name] = f"{disks[name].partition('@')[0]}@{seal.number}"
    return shown


async def find_seals(calls: Calls, references: Iterable[str]) -> dict[str, str]:
    """The seals that these references name by id or number, each with the name of its volume's record."""
    parts = (each.partition("@") for each in references if may_be_seal(each))
    wanted = {(image, int(which) if which.isdecimal() else which) for image, _, which in parts}
    ids = {seal_of(f"{image}@{which}") for image, which in wanted}
    images = {image for image, _ in wanted}
    # The name of an image in the trash does not lead to its record.
    lineages = await (read_named(calls, images) if all(map(may_be_volume, images)) else read_lineages(calls))
    return {
        seal.id: name
        for name, lineage in lineages.items()
        for volume in lineage.volumes
        for seal in volume.seals
        if seal.id in ids or (seal.number and (lineage.image_of(volume), seal.number) in wanted)
    }


def new_seal_id(random: Random) -> str:
    return f"{random.randrange(2**64):016x}"


async def seal_stopped(
    calls: Calls, volume: Volume, seal: str, *, temporary: bool = False, degraded: bool = False
) -> bool:
    """Have the host of a closed volume make a seal from `add_seal`. Returns whether it confirms that."""
    order = partial(SealDisk, disk=volume.disk, seal=seal, temporary=temporary, degraded=degraded)
    answer: Performed | None = await calls.reply(address(volume.hosts[-1], VOLUME_MANAGER), order, STORE_S)
    return bool(answer and answer.ok)


async def change_seals(
    calls: Calls, names: Iterable[str], edit: Callable[[Seal], Seal | None]
) -> list[Lineage]:
    """Change the seals of these volumes. If `edit` returns None, the seal and its image are deleted."""

    async def one(name: str) -> Lineage:
        return await finish_tasks(calls, await change(calls, name, lambda it: it.with_seals(edit)))

    return await together([partial(one, name) for name in names], AT_ONCE)


async def delete_seals(calls: Calls, names: Iterable[str], ids: Collection[str]) -> None:
    lineages = await change_seals(calls, names, lambda seal: None if seal.id in ids else seal)
    unused = [it.name for it in lineages if it.seals and it.current and all(s.head for s in it.current.seals)]
    await change_seals(calls, unused, lambda seal: None if seal.head else seal)
    nudge(calls, *lineages)


def nudge(calls: Calls, *lineages: Lineage) -> None:
    for lineage in lineages:
        for host in sorted(_hosts(lineage)):
            ask_to_report(calls, host, lineage.name)


async def local_seals(calls: Calls, lineages: Iterable[Lineage]) -> set[str]:
    """The ids of the seals whose data the store lacks, without those of running backups."""
    ids = [seal.id for lineage in lineages for seal in lineage.seals.values() if not seal.temporary]
    images = (await look_up(calls, [*map(seal_image, ids)])).images if ids else {}
    return {each for each in ids if images[seal_image(each)].version == EMPTY_SEAL_VERSION}


async def store_seals(
    calls: Calls,
    names: Collection[str],
    tell: Callable[[str, str], None],
    gone: Iterable[str] = (),
    only: Collection[str] = (),
) -> dict[str, str]:
    """Upload the seals of these volumes, or `only` some, and wait. Returns by id why a seal is unavailable.

    Raises `Refused` if a host has a seal and fails to upload it.
    """
    silent, missing = set(gone), dict[str, str]()
    for name, lineage in (await read_named(calls, names)).items():
        if wanted := [seal for seal in lineage.seals if not only or seal in only]:
            missing |= await _store(calls, lineage, wanted, partial(tell, name), silent)
    return missing


async def _store(
    calls: Calls, lineage: Lineage, wanted: list[str], tell: Callable[[str], None], silent: set[str]
) -> dict[str, str]:
    name, pause_s, searched = lineage.name, 0.0, None
    failed: set[str] = set()
    watch = UploadWatch(calls, tell)
    while True:
        local = await watch.read(partial(local_seals, calls, [lineage]))
        if not (left := tuple(seal for seal in wanted if seal in local)):
            return {}
        if searched == lineage:
            vm = await _resuming_vm(calls, lineage, silent)
            if vm or not await promote_replica(calls, lineage, silent | failed):
                return {seal: _unavailable(lineage, seal, silent, vm) for seal in left}
        await calls.pause(pause_s)
        pause_s = _POLLS.after(pause_s)
        question = partial(CheckVolumes, names=(name,), seals=left)
        asked = {host: (address(host, VOLUME_MANAGER), question) for host in sorted(_hosts(lineage) - silent)}
        answers: Mapping[str, VolumesChecked | None] = await calls.replies(asked, ANSWER_S)
        silent |= watch.silent(answers)
        searched = lineage if all(answer or host in silent for host, answer in answers.items()) else None
        for host, answer in ((host, answer) for host, answer in answers.items() if answer):
            if why := answer.error or next(filter(None, map(answer.failed.get, left)), ""):
                text = f"{host} cannot upload a checkpoint of {display_name(name)}: {why}"
                raise Refused(text, hint="luc doctor --all says what is wrong")
            if _has_lost_its_pool(lineage, host, answer.disks):
                failed.add(host)
            for disk in (disk for disk in answer.disks if {*disk.seals} & {*left}):
                tell(disk.progress or "storing a checkpoint")
                searched = None
        lineage = await watch.read(partial(read_lineage, calls, name))


async def _resuming_vm(calls: Calls, lineage: Lineage, silent: Collection[str]) -> str:
    """The VM that continues with this volume when a silent host returns, or "". A promotion would end it."""
    volume, vm = lineage.current, lineage.name
    if not (volume and volume.replicated and volume.state is VolumeState.OPEN):
        return ""
    if volume.asleep or any(not lineage.seals[seal].pending for seal in volume.sleep_seals):
        return ""  # it resumes from its checkpoint on any host
    if vm.endswith(OF_DISK):
        disk = await DISKS.get(calls, vm.removesuffix(OF_DISK))
        vm = disk.vm if disk else ""
    claim = await VMS.get(calls, vm) if vm else None
    return vm if claim and {*claim.nodes}.intersection(volume.hosts, silent) - {*claim.fenced} else ""


def _has_lost_its_pool(lineage: Lineage, host: str, disks: Iterable[LocalDisk]) -> bool:
    """Whether the current disk is unavailable. Raises `Refused` while its VM prevents a promotion."""
    lost = [it for it in disks if it.unavailable and lineage.of_disk(it.disk, host) is lineage.current]
    for disk in (disk for disk in lost if disk.vm):
        why = f"the checkpoints of {display_name(lineage.name)} are on {host}, where {disk.unavailable}"
        raise Refused(why, hint=f"luc kill {disk.vm}, then repeat this to use its replica")
    return bool(lost)


def _hosts(lineage: Lineage) -> set[str]:
    """A migration's source may keep a seal after it has left the volume's `hosts`."""
    of_seals = {host for seal in lineage.seals.values() for host in seal.hosts}
    return of_seals.union(*(volume.hosts for volume in lineage.volumes))


def _unavailable(lineage: Lineage, seal: str, silent: Collection[str], frozen_vm: str) -> str:
    if (volume := lineage.current) and volume.has_stale_copy(seal):
        if volume.state is VolumeState.OPEN:
            return f"{display_name(lineage.name)} may be in use on {volume.hosts[-1]}, which does not answer"
        return (
            f"the checkpoint of {display_name(lineage.name)} is only in a replica on {volume.stale_replica}, "
            "which needs luc checkpoint restore or luc start --from-store"
        )
    if hosts := [host for host in lineage.seals[seal].hosts if host in silent]:
        why = f"the checkpoint of {display_name(lineage.name)} is on {listed(hosts)}, which does not answer"
        cure = f"; its replica is usable after a failover, or after luc kill {frozen_vm}"
        return why + cure if frozen_vm else why
    return f"no reachable host or drive has the checkpoint of {display_name(lineage.name)}"


async def stale_holder(calls: Calls, lineage: Lineage, seal: str) -> str:
    """The other host whose stale or asynchronous replica confirms that it has the seal, or ""."""
    name, own = lineage.name, lineage.current.hosts[-1:] if lineage.current else ()
    writer = (await look_up(calls, [name])).images[name].writer
    hosts = (await change_image(calls, ImageTask(Verb.PROBE, name, BEHIND, writer, seal))).images
    return min({*hosts} - {*own}, default="")


async def is_abandoned(calls: Calls, volume: Volume, silent: Collection[str]) -> bool:
    """Whether the volume's hosts are lost, and no VM writes to it there."""
    if not all(host in silent for host in volume.hosts):
        return False
    unused = volume.state in (VolumeState.LOST, VolumeState.CLOSED) or (
        volume.asynchronous and not volume.hosts
    )
    return unused or (not volume.former and await is_frozen(calls, volume, volume.hosts))


async def promote_replica(
    calls: Calls, lineage: Lineage, silent: Collection[str], *, behind: bool = False, undo: str = ""
) -> bool:
    """Promote the replica of a volume whose host is lost, as only a disk can upload its seals.

    `behind` accepts a stale replica, so it is only for commands that discard the volume's present data.
    Their `undo` then recovers the lost disk, unless its VM was suspended and the replica has all of it.
    """
    volume, name = lineage.current, lineage.name
    if not (volume and (volume.replicated or behind) and lineage.seals):
        return False
    if not await is_abandoned(calls, volume, silent):
        return False

    def reserve(now: Lineage) -> Lineage:
        if now.current != volume or now.busy:
            raise Refused(f"{display_name(name)} has changed meanwhile", hint="try again")
        if any(map(volume.has_stale_copy, volume.slept)):
            return now.with_heir().with_current(undo="")
        return (now.rewound() if behind else now).with_heir().with_current(undo=undo)

    reserved = (await change(calls, name, reserve)).current
    assert reserved
    hosts: tuple[str, ...] = ()
    try:
        task = ImageTask(Verb.PROMOTE, name, BEHIND if behind else "", reserved.heir)
        hosts = (await change_image(calls, task)).images
    except LucError as error:  # usually, no replica answers
        if behind:
            await refuse_open_promotion(calls, lineage, error)
    if hosts:
        await change(calls, name, partial(Lineage.promoted, heir=reserved.heir, node=hosts[0]))
    return bool(hosts)


async def refuse_open_promotion(calls: Calls, lineage: Lineage, error: LucError) -> None:
    """Raise `Refused` if the promotion may still succeed, as going on would drop the replica."""
    if not isinstance(error, Unreachable | OperationFailed):
        return
    try:
        await look_up(calls, [])
    except Unreachable:  # the image store does not answer at all
        return
    why = f"the replica of {display_name(lineage.name)} is not promoted yet: {error.message}"
    if isinstance(error, Unreachable):
        raise Refused(why, hint="try again; if a host is off permanently: luc host rm HOST") from None
    kept = {it.id for it in lineage.seals.values() if not (it.head or it.abandoned)}
    if kept & await local_seals(calls, [lineage]):
        # A failing replica cannot prove that it lacks them.
        hint = (
            "it may have checkpoints that the image store lacks: "
            "fix the failure, or delete them with luc checkpoint rm"
        )
        raise Refused(why, hint=hint) from None


async def is_frozen(calls: Calls, volume: Volume, hosts: Iterable[str]) -> bool:
    """Whether the volume's VM is frozen on these hosts. Only its ownership record keeps it from thawing."""
    if not (volume.state is VolumeState.OPEN and volume.leased):
        return False
    for host in hosts:
        if (record := await HOSTS.record(calls, host)) and record.holder:
            return False
    return True


async def park_seals(calls: Calls, names: Collection[str]) -> None:
    """Note that the VE is being removed with its checkpoints. Like all trash, they then need one copy."""
    sealed = [each for each in (await read_named(calls, names)).values() if each.seals]
    await change_seals(calls, [each.name for each in sealed], partial(replace, parked=True))


async def unpark_seals(calls: Calls, seals: Mapping[str, str]) -> None:
    """Note that a checkpoint has left the trash. `seals` has its seals by volume."""
    ids = {*seals.values()}
    lineages = (await read_named(calls, seals)).values()
    names = [it.name for it in lineages if any(seal.parked and seal.id in ids for seal in it.seals.values())]
    await change_seals(calls, names, lambda it: replace(it, parked=False) if it.id in ids else it)
