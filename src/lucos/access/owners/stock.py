"""An inventory of the cluster's named objects, and their owners."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from lucos.access.owners.ledger import names_in
from lucos.access.quotas.amounts import Amount, Amounts, in_pool, merged, of_disk, of_vms, without_devices
from lucos.cluster.disk_service import open_images
from lucos.common.errors import InputError, UnknownObject
from lucos.control.components import AgentComponents
from lucos.control.config import AgentConfig
from lucos.control.queries.trackers import documents_of, lineages_of, reports_of, specs_on
from lucos.environments.accounts import Account, stem_of
from lucos.environments.records import checkpoints, ves
from lucos.environments.records.spans import SPANS, Span
from lucos.environments.records.standbys import STANDBYS, Standby
from lucos.environments.records.undo_log import UNDO, Undo
from lucos.images.blobs.blobs import Blobs
from lucos.images.blobs.catalogue import Named
from lucos.images.blobs.headers import Version
from lucos.model import VeCheckpoint, VirtualEnvironment, Vjob, VmSpec
from lucos.model.lifecycle import VolumeState
from lucos.model.ve.allow_rules import rule_of
from lucos.model.ve.owners import SHARED
from lucos.model.ve.vjob import INPUT_BYTES_MAX
from lucos.model.vm.volume import EMPTY_SEAL_VERSION, may_be_seal, seal_image
from lucos.resources.schedulers.queue.records import VJOBS
from lucos.volumes.lineage import Lineage, Volume
from lucos.volumes.records import DISKS, DiskRecord

STEPS_KEPT = 20_000
_steps_bytes: dict[tuple[bytes, bytes], int] = {}
"""Cache of diff sizes, keyed by the immutable roots of two versions. Comparing terabytes is slow."""


class Live(NamedTuple):
    """The existing VEs, data disks and jobs. Data disks are keyed by `NAME+disk`."""

    ves: dict[str, VirtualEnvironment]
    disks: dict[str, DiskRecord]
    jobs: dict[str, Vjob]
    awaiting_quota: frozenset[str] = frozenset()
    """The jobs whose devices do not count yet."""

    @property
    def owners(self) -> dict[str, str]:
        found = {name: job.user for name, job in self.jobs.items()}
        found |= {name: disk.owner for name, disk in self.disks.items()}
        return found | {name: ve.owner for name, ve in self.ves.items()}

    def names_of(self, account: Account) -> set[str]:
        """The account's names, except those whose object has another owner.

        An object's owner field is not enough: it may name a removed user, or a Unix user of a host.
        """
        owners = self.owners
        return {name for name in account.names if owners.get(name, account.owner) == account.owner}


@dataclass(frozen=True)
class Stock:
    """The existing objects, plus volumes, undo records, checkpoints and images."""

    live: Live
    lineages: dict[str, Lineage]
    undos: tuple[Undo, ...]
    checkpoints: tuple[VeCheckpoint, ...]
    spans: tuple[Span, ...]
    images: dict[str, Named]
    shared: set[str]

    @property
    def volumes(self) -> Iterator[tuple[Lineage, Volume]]:
        for lineage in self.lineages.values():
            yield from ((lineage, each) for each in lineage.volumes if each.state is not VolumeState.DELETED)

    @property
    def records(self) -> list[VirtualEnvironment]:
        """The current VE records, and those that a restore or an undo could bring back."""
        earlier = [each.ve for each in self.checkpoints if not each.void] + [each.ve for each in self.undos]
        return [*self.live.ves.values(), *earlier]

    @property
    def names(self) -> set[str]:
        """All names that still have a record or data."""
        data = [lineage.name for lineage, _ in self.volumes] + [n for n in self.images if not is_plain(n)]
        return {
            *self.live.owners,
            *(name for ve in self.records for name in names_in(ve)),
            *map(stem_of, data),
        }

    def trusted_names(self, but_by: set[str]) -> set[str]:
        """The VE names in other VEs' `allow` rules and `after` lists, whether these VEs exist or not."""
        found: set[str] = set()
        for ve in (ve for ve in self.live.ves.values() if ve.name not in but_by):
            allowed = ve.network.allow.values() if ve.network else ()
            found |= {*(ve.after or ()), *(rule_of(text).ve for rules in allowed for text in rules)}
        return found

    def users_of(self, image: str) -> set[str]:
        """The VEs, jobs and data disks that would read this image at a later start."""
        return {name for name, reference in self.image_uses if reference.partition("@")[0] == image}

    @property
    def image_uses(self) -> list[tuple[str, str]]:
        """Pairs of a VE, job or data disk, and a reference to an image."""
        vms = [vm for ve in self.records for vm in ve.vms] + [
            vm for j in self.live.jobs.values() for vm in j.vms
        ]
        vms += [vm for span in self.spans for vm in span.ve.vms]
        uses = [(vm.ve, each) for vm in vms for each in images_in([vm])]
        return uses + [(name, record.disk.image) for name, record in self.live.disks.items()]

    def images_of(self, account: Account) -> set[str]:
        """The images that the owner has created, and those of the owner's VMs and data disks."""
        names = self.live.names_of(account)
        return {
            name
            for name, image in self.images.items()
            if account.has_made(image.owner, image.created_s)
            or (not (image.owner or is_plain(name)) and "of" in image.about and stem_of(name) in names)
        }

    def bases_of(self, account: Account) -> set[str]:
        """The base images that the owner may use. VM disks are excluded: their names may change owner."""
        return self.shared | {name for name in self.images_of(account) if self.images[name].owner}


def is_plain(image: str) -> bool:
    """Whether this image name can never collide with the image of a VM, data disk or job."""
    return not {*image} & {*".+"}


def images_in(vms: Iterable[VmSpec]) -> set[str]:
    return {image for vm in vms for image in (vm.image, *vm.cdroms, *(d.image for d in vm.disks)) if image}


async def read_live(agent: AgentComponents) -> Live:
    records = {ve.name: ve for ve in await documents_of(agent, ves.VES)}
    disks = {each.disk.kept: each for each in await documents_of(agent, DISKS)}
    jobs = await documents_of(agent, VJOBS)
    awaiting_quota = frozenset(each.vjob.name for each in jobs if each.awaits_quota)
    return Live(records, disks, {each.vjob.name: each.vjob for each in jobs}, awaiting_quota)


async def read_stock(agent: AgentComponents) -> Stock:
    """Read the inventory in the order in which a deletion moves data, so that nothing is missed."""
    return Stock(
        await read_live(agent),
        await lineages_of(agent),
        await documents_of(agent, UNDO),
        await documents_of(agent, checkpoints.CHECKPOINTS),
        await documents_of(agent, SPANS),
        *await asyncio.to_thread(_catalogue, agent.config),
    )


def _catalogue(config: AgentConfig) -> tuple[dict[str, Named], set[str]]:
    with closing(open_images(config)) as library:
        images, tags = (
            {each.name: each for each in library.catalogue.all()},
            library.catalogue.all_image_tags(),
        )
    return images, {name for name, image in images.items() if SHARED in tags.get(image.blob, ())}


async def sizes_of(agent: AgentComponents, references: Iterable[str]) -> dict[str, int]:
    """The sizes of images in bytes; 0 for images that are not in the store."""
    sizes = dict.fromkeys(["", *references], 0)

    def read() -> None:
        with closing(open_images(agent.config)) as library:
            for reference in filter(None, sizes):
                with suppress(UnknownObject, InputError):
                    if may_be_seal(reference):  # until its upload, a seal has the size of its volume
                        volume = library.catalogue.resolve(reference.partition("@")[0])
                        sizes[reference] = volume.version.size_bytes
                    sizes[reference] = library.catalogue.resolve(reference).version.size_bytes

    await asyncio.to_thread(read)
    return sizes


def versions_bytes(config: AgentConfig, images: Iterable[str]) -> dict[str, int]:
    """Bytes changed by each image's retained versions; 0 if that cannot exceed the image's size. Blocks."""
    found = {}
    with closing(open_images(config)) as library:
        for image in images:
            with suppress(InputError):  # deleted meanwhile
                found[image] = _changed_bytes(library.blobs, library.catalogue.get(image).blob)
    return found


def seals_bytes(config: AgentConfig, seals: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """By a volume's image: the bytes changed by those of its `seals` that are in the store. Blocks."""
    found = {}
    with closing(open_images(config)) as library:
        for image, ids in seals.items():
            with suppress(InputError):  # deleted meanwhile
                versions = [library.blobs.versions.first(library.catalogue.get(image).blob)]
                counted = library.blobs.versions.of_seals(versions[0].blob)  # by `versions_bytes`
                names = (seal_image(seal) for seal in ids if seal not in counted)
                sealed = map(library.catalogue.resolve, filter(library.catalogue.has, names))
                versions += [version for _, version in sealed if version.number != EMPTY_SEAL_VERSION]
                found[image] = sum(_step_bytes(library.blobs, *step) for step in pairwise(versions))
    return found


def _changed_bytes(blobs: Blobs, blob: str) -> int:
    kept = [version for version in reversed(blobs.log(blob)) if not (version.interim or version.awaited_seal)]
    steps: dict[bytes, tuple[Version, Version]] = {}
    for before, after in pairwise(kept):
        if after.root != kept[0].root:
            steps.setdefault(after.root, (before, after))  # a revert takes no space
    return sum(_step_bytes(blobs, *step) for step in steps.values()) if len(steps) > 1 else 0


def _step_bytes(blobs: Blobs, before: Version, after: Version) -> int:
    key = before.root, after.root
    if (found := _steps_bytes.get(key)) is None:
        found = blobs.changed_bytes(blobs.snapshot(before), blobs.snapshot(after))
        if len(_steps_bytes) >= STEPS_KEPT:
            _steps_bytes.clear()
        _steps_bytes[key] = found
    return found


async def amounts_of(agent: AgentComponents, stock: Stock, account: Account) -> Amounts:
    """All that counts against the owner's quota."""
    live, names = stock.live, stock.live.names_of(account)
    vms, queued = list[VmSpec](), live.awaiting_quota - live.ves.keys()
    for name in names:
        if each := live.ves.get(name) or live.jobs.get(name):
            vms += without_devices(each.vms) if name in queued else each.vms
    disks = [live.disks[name].disk for name in names & live.disks.keys()]
    volumes = {of.image_of(volume): volume for of, volume in stock.volumes if stem_of(of.name) in names}
    stored = stock.images_of(account) | (volumes.keys() & stock.images.keys())
    sizes = await sizes_of(agent, {*stored, *images_in(vms), *(disk.image for disk in disks)})
    # With its checkpoints, a disk can take more than its size.
    versioned = sorted(name for name in stored if not is_plain(name))
    usage = await asyncio.to_thread(versions_bytes, agent.config, versioned) if versioned else {}
    # A disk can be larger than its VE file says, and only its host knows. So can a VM, until it reboots.
    absent = {member.node for member in agent.members() if not member.present}
    hosts = {host for each in volumes.values() for host in each.hosts} - absent
    reports, running = await asyncio.gather(reports_of(agent, hosts), specs_on(agent, hosts))
    on_hosts = {
        disk.disk: max(disk.size_bytes, disk.sealed_bytes)
        for report in reports.values()
        for disk in report.disks
    }
    pools = {disk.disk: disk.pool for report in reports.values() for disk in report.disks}
    layers = {disk.disk: disk.sealed_bytes for report in reports.values() for disk in report.disks}
    if seals := {name: [seal.id for seal in it.seals] for name, it in volumes.items() if it.seals}:
        for name, size_bytes in (await asyncio.to_thread(seals_bytes, agent.config, seals)).items():
            usage[name] = usage.get(name, 0) + size_bytes + layers.get(volumes[name].disk, 0)
    uploads = (name.rpartition("+")[2] for name in stock.images if name.endswith(account.upload_mark))
    standbys = await STANDBYS.values(agent) if account.division else ()
    return merged(
        of_vms(vms, sizes.__getitem__),
        of_vms((vm for vm in running if vm.ve in names and vm.ve in live.ves), lambda _: 0),
        *(of_disk(disk, sizes.__getitem__) for disk in disks),
        {name: Amount(disk_bytes=max(sizes[name], usage.get(name, 0))) for name in stored},
        {name: Amount(disk_bytes=on_hosts.get(it.disk, it.unsaved_bytes)) for name, it in volumes.items()},
        *(in_pool(name, pools[it.disk]) for name, it in volumes.items() if it.disk in pools),
        *map(of_upload, uploads),
        *(of_standby(it) for it in standbys if it.ve.owner == account.owner),
    )


def of_standby(standby: Standby) -> Amounts:
    return {f"+standby/{standby.name}": Amount(disk_bytes=standby.charged_bytes)}


def of_upload(name: str) -> Amounts:
    """An upload counts with its maximum size, so that later pieces need no quota check."""
    return {f"+{name}": Amount(disk_bytes=INPUT_BYTES_MAX)}
