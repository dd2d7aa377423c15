"""Makes this host the writer of a VM's volumes, before the VM starts here or gets a data disk."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from lucos.actors import Calls, World
from lucos.actors.conversation import together
from lucos.actors.disks import (
    BEHIND,
    Attachment,
    DisksListed,
    ImageTask,
    ListDisks,
    LocalDisk,
    StoredImage,
    Verb,
)
from lucos.actors.ports import HYPERVISOR, LAST, LEFT
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.common.plain import amount, lasted, listed
from lucos.model import VmSpec
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.volume import seal_of
from lucos.registry.releases import all_upgraded
from lucos.volumes.generation_ids import ZERO_SHARE, new_share
from lucos.volumes.lineage import Lineage, Volume, Why, display_name
from lucos.volumes.moves import replicate
from lucos.volumes.records import (
    STORE_S,
    change,
    change_image,
    finish_tasks,
    look_up,
    read_lineage,
    read_named,
)
from lucos.volumes.safety import newer_copies
from lucos.volumes.seals import is_frozen, local_seals, refuse_open_promotion, stale_holder, store_seals
from lucos.volumes.transfers import OnProgress, check, store_images, wait_stored

TRIES_MAX = 5
NO_IMAGE = "@empty"


class _OpenPlan(NamedTuple):
    """How to open a volume whose record is `seen`: reuse the `former` disk, or ignore its hosts' data."""

    seen: Volume | None
    former: str = ""
    force: bool = False
    behind: bool = False  # the volume lacks something that its guest had flushed
    found: bool = False  # the store has an image that no record names
    source: str = ""  # the host that has the `former` disk, unless that is this one
    image: StoredImage | None = None  # what a volume that is `behind` goes back to, if the store answers


class _Changed(Refused):
    pass


def sources_of(spec: VmSpec, image: str) -> dict[str, str]:
    """The data source of each volume of a VM: an image or a version, else `LEFT` or `LAST`."""
    sources = {spec.id: image or spec.image or NO_IMAGE}
    return sources | {disk.kept: disk.life if "@" in disk.life else LEFT for disk in spec.disks}


def from_store_hint(name: str, vm: str) -> str:
    """A hint with the command that starts the VM without the data on a lost host."""
    if name.endswith(OF_DISK):
        return f"luc start {vm} --from-store, or luc disk attach --from-store, continues with older data"
    return f"luc start {vm} --from-store continues with older data"


class Acquisition:
    """Acquires the volumes for one VM start. `open` raises `Refused` on data loss that was not requested."""

    def __init__(self, world: World, calls: Calls, spec: VmSpec, tell: OnProgress) -> None:
        self._world = world
        self._calls = calls
        self._spec = spec
        self._tell = tell
        self._silent: set[str] = set()  # hosts that have not answered: one wait is enough for all volumes
        self.slept: dict[str, Volume] = {}
        """The volumes of a suspended VM as they were, with their new disks."""

    async def open(self, sources: Mapping[str, str]) -> dict[str, Attachment]:
        sources = {**sources, **dict.fromkeys(await self._unchanged(sources), LEFT)}
        # Check all volumes first, so that none is rolled back for a VM that cannot start.
        ways = {name: await self._plan_open(name, source) for name, source in sources.items()}
        here = self._world.node
        for name, way in ways.items():
            if await self._costs_seals_a_copy(way):
                await store_seals(self._calls, [name], self._tell, self._silent)
            elif way.source and way.seen and way.seen.has_local_seals and way.seen.stale_replica == here:
                # It lacks only the changes, and the pool may not fit another copy.
                await replicate(self._world, self._calls, name, self._tell, here)
        bases = {self._base(name, source, ways[name].seen) for name, source in sources.items()}
        await store_images(self._calls, bases - sources.keys(), self._tell)
        return {name: await self._open(name, source, ways[name]) for name, source in sources.items()}

    async def open_memory(self, name: str, *, new: bool) -> dict[str, Attachment]:
        """Acquire a memory volume. Returns nothing if the memory was saved to the store instead."""
        volume = None if new else (await read_lineage(self._calls, name)).current
        if not (new or volume):
            return {}
        replicated = volume.replicated if volume else self._spec.durability == REPLICATED
        own = Acquisition(
            self._world, self._calls, self._spec.for_memory(name, replicated=replicated), self._tell
        )
        own._silent = self._silent
        if (way := await own._plan_open(name, LEFT)).source and replicated:  # so it keeps two copies
            await replicate(self._world, self._calls, name, self._tell, self._world.node)
        return {name: replace(await own._open(name, LEFT, way), replicated=replicated)}

    async def _unchanged(self, sources: Mapping[str, str]) -> list[str]:
        """The volumes whose disks were reverted to their `sources` or suspended there, and not used since."""
        lineages = await read_named(self._calls, [name for name in sources if seal_of(sources[name])])
        volumes = {name: lineage.current for name, lineage in lineages.items() if lineage.current}
        local = await local_seals(self._calls, (lineages[name] for name, it in volumes.items() if it.slept))
        return [
            name
            for name, it in volumes.items()
            if (it.hosts and it.origin == sources[name] and not it.begun)
            or ((it.hosts or it.removed) and seal_of(sources[name]) in local.intersection(it.slept))
        ]

    async def _costs_seals_a_copy(self, way: _OpenPlan) -> bool:
        """Whether the start gives up a disk or a replica with seals. A failover has no replica to give up."""
        if not (way.seen and way.seen.seals and (way.seen.replica or self._spec.durability != REPLICATED)):
            return False
        if way.former:
            return bool(way.source) and not await all_upgraded(self._calls)
        return bool(way.seen.hosts or way.seen.removed)

    def _base(self, name: str, source: str, volume: Volume | None) -> str:
        """The base image of a volume; "" if the volume keeps its own data."""
        if source not in (LEFT, LAST):
            return source
        if volume and volume.begun and not self._is_fresh(name):
            return ""
        return next((disk.image for disk in self._spec.disks if disk.kept == name), self._spec.image)

    async def _open(self, name: str, source: str, way: _OpenPlan) -> Attachment:
        for _ in range(TRIES_MAX):
            salt = self._world.random.randrange(2**40)
            try:
                opened = partial(self._opened, source, way, salt)
                lineage = await change(self._calls, name, opened, likely_new=way.seen is None)
            except _Changed:
                way = await self._plan_open(name, source)
                continue
            volume = lineage.current
            assert volume
            if way.seen and _resumes(way.seen, source):
                self.slept[name] = replace(way.seen, disk=volume.disk)
            self._report(lineage, source, way)
            if lineage.busy:
                await finish_tasks(self._calls, lineage)
            how = Attachment(volume.disk, way.former, way.force, volume.version, way.source)
            return replace(how, generation_share=volume.generation_share)
        raise Refused(f"other hosts keep changing {display_name(name)}", hint="try again")

    def _opened(self, source: str, way: _OpenPlan, salt: int, lineage: Lineage) -> Lineage:
        lineage = lineage.claimed()
        before, spec, name, here = lineage.current, self._spec, lineage.name, self._world.node
        if _holding(before) != _holding(way.seen) or lineage.busy:
            raise _Changed("")
        if before and (before.reverting or before.recovering) and way.former:
            hint = "try again when luc disk ls shows that it is done"
            raise Refused(f"{display_name(name)} is still being restored", hint=hint)
        goes_on = source in (LEFT, LAST)
        if before is None:
            lineage = lineage.add(VolumeState.STORED)
        if goes_on and self._turns_fresh(name, before):
            lineage = lineage.fork(Why.REPLACED, name)
        elif before and before.hosts and not way.former:
            known = f"{name}@{before.version}" if before.version and not goes_on else ""
            lineage = lineage.fork(Why.LOST if way.force else Why.REPLACED, known)
        elif not goes_on and (way.found or (before and (before.begun or before.origin != source))):
            lineage = lineage.fork(Why.REPLACED, name, unless=source)
        elif before and before.removed and not way.former:
            lineage = lineage.fork(Why.LOST)
        volume = lineage.current
        assert volume
        kept: tuple[str, ...] = ()
        if way.former and volume.hosts:
            kept = volume.hosts[: volume.hosts.index(way.source or here) + 1]
        elif way.former and lineage.spare:
            lineage = lineage.left_by(lineage.spare, here)
        replicated = spec.durability == REPLICATED
        volume = volume.off_hosts(
            "open",
            disk=lineage.disk_name(salt),
            former=way.former,
            hosts=(*(host for host in kept if host != here), here),
            removed=(),
            unsaved_bytes=volume.unsaved_bytes if way.former else 0,
            replica=volume.replica if way.former and replicated else "",
            version=volume.version if goes_on else 0,
            origin=volume.origin if goes_on else source,
            came_from=volume.came_from if goes_on and not way.force else "",
            begun=True,
            fresh=self._is_fresh(name),
            leased=spec.leased,
            replicated=replicated,
            asynchronous=bool(kept) and not replicated and (volume.asynchronous or volume.replicated),
            stale_replica=(volume.replica or volume.stale_replica) if kept and not replicated else "",
            asleep=False,
            other_site=False,
            generation_share=self._kept_share(name, before, source, way)
            or new_share(lineage.disk_name(salt)),
            seals=volume.stopped().seals
            if way.former
            else tuple(replace(it, abandoned=True) for it in volume.seals),
        )
        return replace(lineage.put(volume), epoch=lineage.epoch + 1)

    def _kept_share(self, name: str, volume: Volume | None, source: str, way: _OpenPlan) -> str:
        """The volume's share of the generation ID, if it continues with its newest data."""
        continues = source in (LEFT, LAST) and not (way.force or self._is_fresh(name))
        if not (volume and (volume.begun or volume.origin)):
            return ZERO_SHARE if continues and name != self._spec.id else ""
        return volume.generation_share if continues or _resumes(volume, source) else ""

    def _is_fresh(self, name: str) -> bool:
        return self._spec.fresh and name == self._spec.id

    def _turns_fresh(self, name: str, volume: Volume | None) -> bool:
        """Whether the VE file has changed a kept volume to `fresh`, which would discard its data."""
        return volume is not None and not volume.fresh and self._is_fresh(name)

    async def _plan_open(self, name: str, source: str) -> _OpenPlan:
        for _ in range(TRIES_MAX):
            reads: list[Callable[[], Any]] = [
                partial(change, self._calls, name, Lineage.claimed),
                partial(self._has_image, name, source),
            ]
            lineage, found = await together(reads, len(reads))
            if lineage.busy:
                lineage = await finish_tasks(self._calls, lineage)
                found = await self._has_image(name, source)
            if way := await self._way(lineage, source, found=found):
                return way
        raise Refused(f"other hosts keep changing {display_name(name)}", hint="try again")

    async def _has_image(self, name: str, source: str) -> bool:
        """Whether a start from `source` would replace an image in the store."""
        if not (self._is_fresh(name) or source in (LEFT, LAST)):
            with suppress(Unreachable):  # then its versions stay in its image
                return bool((await look_up(self._calls, [name])).images[name].version)
        return False

    async def _way(self, lineage: Lineage, source: str, *, found: bool) -> _OpenPlan | None:
        """Decide how to open the volume. Returns None if the record has changed meanwhile."""
        volume, name, here = lineage.current, lineage.name, self._world.node
        if volume is None:
            return (
                await self._without_hosts(lineage, source) if source == LAST else _OpenPlan(None, found=found)
            )
        if await self._cancel_takeover(lineage):
            return None
        if here in volume.hosts:
            disk = await self._local_disk(volume)
            if disk is None:
                await change(self._calls, name, partial(_left_by, here))
                return None
            if disk.unavailable and disk.ended and not disk.left:
                why = f"{display_name(name)} is on {here}, where {disk.unavailable}"
                return await self._without_hosts(lineage, source, why)
            if disk.ended and not (disk.left or disk.whole) and volume.removed and source in (LEFT, LAST):
                return await self._without_hosts(lineage, source)  # its former host had the rest
            if disk.ended and not disk.left:
                if self._turns_fresh(name, volume):
                    return _OpenPlan(volume, force=True)
                return _OpenPlan(volume, disk.disk if source in (LEFT, LAST) else "")
            if not disk.left or volume.hosts == (here,):
                raise Refused(f"{display_name(name)} is still open on {here}", hint="try again in a moment")
        if not volume.hosts:
            if source in (LEFT, LAST) and not self._is_fresh(name) and await self._spare_is_here(lineage):
                return _OpenPlan(volume, volume.spare)
            promoting = volume.heir and self._spec.durability == REPLICATED
            if volume.state is VolumeState.LOST or source == LAST or promoting:
                return await self._without_hosts(lineage, source)
            return _OpenPlan(volume)
        return await self._way_from_others(lineage, volume, source)

    async def _way_from_others(self, lineage: Lineage, volume: Volume, source: str) -> _OpenPlan | None:
        name, here = lineage.name, self._world.node
        others = [host for host in volume.hosts if host != here]
        # With a `former` name the start may have failed, and then its host has no lease although it is well.
        needs_no_host = (
            source != LEFT or volume.replicated or volume.asleep or volume.slept
        ) and not volume.former
        if needs_no_host and await is_frozen(self._calls, volume, others):
            return await self._without_hosts(lineage, source)
        takes_over = source in (LEFT, LAST) and not self._is_fresh(name)
        unasked = {here, *self._silent}
        obstacles = await wait_stored(self._calls, [name], self._tell, unasked, or_closed=takes_over)
        if (obstacle := obstacles.get(name)) is None:
            now = (await read_lineage(self._calls, name)).current
            if takes_over and now and now.is_closed and here not in now.hosts:
                return _OpenPlan(now, now.former or now.disk, source=now.hosts[0])
            return None
        if obstacle.vm:
            raise Refused(obstacle.text, hint="luc ps shows its state")
        if obstacle.silent:
            self._silent.update(obstacle.hosts)
        doubted = [host for host in obstacle.hosts if host != here] if obstacle.silent else others
        if volume.state is VolumeState.OPEN and not await is_frozen(self._calls, volume, doubted or others):
            hint = f"if it is off permanently: luc host rm {others[-1]}"
            raise Refused(
                f"{display_name(name)} may be in use on {listed(others)}: {obstacle.text}", hint=hint
            )
        return await self._without_hosts(lineage, source, obstacle.text)

    async def _cancel_takeover(self, lineage: Lineage) -> bool:
        """Cancel another host's unfinished takeover of the disk. Raises `Refused` if it may still finish."""
        volume, name = lineage.current, lineage.name
        if not (volume and volume.former and volume.hosts[1:] and volume.hosts[-1] != self._world.node):
            return False
        *_, giver, taker = volume.hosts
        frozen = await is_frozen(self._calls, volume, [taker])
        answer = (await check(self._calls, [lineage], [taker] if frozen else [])).get(giver)
        if not (answer and any(volume.is_offered(giver, disk) for disk in answer.disks)):
            return False

        def step(now: Lineage) -> Lineage:
            if _holding(now.current) != _holding(volume):
                return now
            if not frozen:
                hint = f"try again in a moment; if it is off permanently: luc host rm {taker}"
                raise Refused(f"{taker} is about to take {display_name(name)} over from {giver}", hint=hint)
            return _left_by(taker, now)

        await change(self._calls, name, step)
        return True

    async def _without_hosts(self, lineage: Lineage, source: str, why: str = "") -> _OpenPlan | None:
        """Open the volume without its hosts: from the replica if there is one, else from the store."""
        volume, name = lineage.current, lineage.name
        if volume and (volume.fresh or volume.asleep):
            return _OpenPlan(volume, force=True)
        untracked = volume is None or not (volume.hosts or volume.state is VolumeState.LOST)
        replicated = volume.replicated if volume and not untracked else self._spec.durability == REPLICATED
        ways: tuple[str, ...] = (BEHIND,) if volume and volume.asynchronous and source == LAST else ()
        if replicated and source in (LEFT, LAST):
            ways = "", BEHIND
        complete = False
        if volume and volume.sleep_seals and source in (LEFT, LAST):
            complete = bool(await stale_holder(self._calls, lineage, volume.sleep_seals[0]))
            ways = (BEHIND,) if complete else ways
        if ways:
            seen = _holding(volume)
            try:
                volume = (await change(self._calls, name, partial(_with_heir, seen))).current
            except _Changed:
                return None
            assert volume
            for how in ways:
                if behind := bool(how) and not complete:
                    await change(self._calls, name, Lineage.rewound)
                task = ImageTask(Verb.PROMOTE, name, how, volume.heir)
                try:
                    answer = (await change_image(self._calls, task)).images
                except LucError as error:
                    if source == LEFT:
                        text = f"{why}; {error.message}" if why else error.message
                        raise Refused(text, hint=from_store_hint(name, self._spec.id)) from None
                    await refuse_open_promotion(self._calls, lineage, error)
                else:
                    return await self._promoted(name, volume, answer, behind=behind)
        if source == LEFT and volume:
            lost = (
                f"the newest data of {display_name(name)} "
                f"was on {listed(volume.removed) or 'a host that is gone'}"
            )
            raise Refused(
                (why or lost) + newer_copies(volume, self._spec.ve), hint=from_store_hint(name, self._spec.id)
            )
        image = None
        if source == LAST and not untracked:
            with suppress(Unreachable):
                image = (await look_up(self._calls, [name])).images[name]
        if image and image.empty:  # before its only copy goes to the trash
            raise Refused(
                f"{display_name(name)} was cloned or restored, and the image store has none of its data",
                hint="bring back its host; if that is lost, repeat luc clone or luc backup restore",
            )
        return _OpenPlan(volume, force=True, behind=not untracked, image=image)

    async def _promoted(
        self, name: str, volume: Volume, answer: tuple[str, ...], *, behind: bool
    ) -> _OpenPlan | None:
        """Record a promoted replica. An empty `answer` means that the store has all of the volume's data."""
        if not answer:
            if (await look_up(self._calls, [name])).images[name].writer != volume.heir:
                raise Refused(
                    f"{display_name(name)} began again elsewhere", hint="luc disk ls shows where it is"
                )
            return _OpenPlan(volume, force=True)
        host, *damage = answer
        lineage = await change(self._calls, name, partial(Lineage.promoted, heir=volume.heir, node=host))
        if behind or damage:
            lacks = f"all that was written since its replica on {host} fell behind"
            if damage:
                lacks = f"its newest writes, because {damage[0]}"
            self._report_rollback(lineage, replace(volume, unsaved_bytes=0), lacks)
        return None

    async def _spare_is_here(self, lineage: Lineage) -> bool:
        """Whether this host still has the disk that it stored, and the image has not changed since."""
        volume, spare = lineage.current, lineage.spare
        if not (volume and spare and self._world.node in spare.hosts):
            return False
        with suppress(Unreachable):
            image = (await look_up(self._calls, [lineage.name])).images[lineage.name]
            same = (image.writer, image.version, image.open) == (spare.disk, volume.version, False)
            disk = await self._local_disk(spare) if same else None
            return disk is not None and not disk.unavailable
        return False

    async def _local_disk(self, volume: Volume) -> LocalDisk | None:
        report: DisksListed | None = await self._calls.reply(HYPERVISOR, ListDisks, STORE_S)
        if report is None or report.error:
            raise Unreachable(report.error if report else "the disk service does not answer")
        return next((disk for disk in report.disks if disk.disk in (volume.disk, volume.former)), None)

    def _report(self, lineage: Lineage, source: str, way: _OpenPlan) -> None:
        """Emit an event if the volume was rolled back: which writes it lacks, and where they are."""
        before = way.seen
        if before is None or not way.behind:
            return
        lacks = "its newest writes"
        if source != LAST:
            lacks = f"all that was written since {source}"
        elif before.came_from:
            lacks = f"the data that came from {before.came_from}, and all later writes"
        elif image := way.image:
            since = f"in the last {lasted(image.age_s)}" if image.version else "since its creation"
            lacks = f"all that was written {since}"
        if before.unsaved_bytes:
            lacks += f", about {amount(before.unsaved_bytes)}"
        self._report_rollback(lineage, before, lacks)

    def _report_rollback(self, lineage: Lineage, before: Volume, lacks: str) -> None:
        kept = next((volume.id for volume in lineage.trash if volume.disk == before.disk), "")
        rest = (
            f"; the newer disk on {listed(before.hosts or before.removed)} is in the trash as {kept}"
            if kept
            else ""
        )
        text = f"{display_name(lineage.name)} goes back in time: it lacks {lacks}{rest}"
        text += newer_copies(before, self._spec.ve)
        self._world.emit(
            EventKind.VOLUME_BEHIND, self._spec.id, text, id=kept, unsaved_bytes=before.unsaved_bytes
        )


def _resumes(volume: Volume, source: str) -> bool:
    return volume.asleep or bool(volume.slept and source == LEFT) or seal_of(source) in volume.slept


def _holding(volume: Volume | None) -> object:
    """The fields of a volume that determine how it is opened."""
    if volume is None:
        return None
    return volume.id, volume.state, volume.disk, volume.hosts, volume.origin, volume.asleep, volume.spare


def _with_heir(seen: object, lineage: Lineage) -> Lineage:
    if _holding(lineage.current) != seen or lineage.busy:
        raise _Changed("")
    return lineage.with_heir()


def _left_by(node: str, lineage: Lineage) -> Lineage:
    volume = lineage.current
    return lineage.left_by(volume, node) if volume and node in volume.hosts else lineage
