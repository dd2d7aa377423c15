"""Messages to the hypervisor port about volumes: the disks on this host, and their images in the store.

The port executes requests and reports state. On its own it deletes only `fresh` disks, and a migration's
source copy once the destination has all data. `lucos.volumes` makes all other decisions.
"""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.actors.message import Answer, Ask
from lucos.actors.performed import Performed
from lucos.model import VmSpec
from lucos.model.caveats import Caveat
from lucos.model.vm.pools import DEFAULT_POOL

# --- Disks on this host -------------------------------------------------------------------------


class Attachment(msgspec.Struct, frozen=True):
    """How to attach one volume to a VM, in `Perform` and `SetSpec`. The new disk is named `disk`.

    The other fields apply to a volume that keeps its content (`LEFT` or `LAST`). With `former`, the detached
    local disk of that name is renamed. Otherwise the new disk starts from the volume's image. Unless `force`
    is set, the port refuses that while the store records newer writes on a host. While the store is
    unreachable, a cached copy of the image suffices if its version is at least `least`.
    `former` also takes the place of a seal to start from, after a `RevertDisk`.

    With a `source`, `former` is a detached and complete disk on that host, which renames it. This host takes
    the disk over as after a migration. If `source` cannot hand it over, the port raises `Refused` and changes
    nothing. `replicated` is set only for a memory volume. `generation_share`: see `volumes.generation_ids`.
    """

    disk: str
    former: str = ""
    force: bool = False
    least: int = 0
    source: str = ""
    replicated: bool = False
    generation_share: str = ""


class ScrubStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """A disk's scrubs on its host. The last one `ended_s` (Unix time), `uncompared` with its replica or not.

    `progress` and `damage` are texts for users: on the running scrub, and on what could not be repaired.
    `damaged_seals` may have wrong data on this host.
    """

    ended_s: float = 0.0
    progress: str = ""
    damage: str = ""
    repaired_chunks: int = 0
    uncompared: bool = False
    damaged_seals: tuple[str, ...] = ()


class LocalDisk(msgspec.Struct, frozen=True):
    """A disk of the volume named `volume` on this host.

    `vm`: the local VM that uses the disk, running, paused or suspended (`asleep`); "" if none.
    `leased`: that VM runs under the host's lease.
    `ended`: the disk is detached and accepts no more writes.
    `served`: the disk is open in the disk service.
    `arriving`: an incoming migration has announced the disk, but not taken it over yet.
    `left`: another host has taken the disk over.
    `whole`: no data remains to be fetched from the previous host. `fetch_error`: why none arrives.
    `untold`: the disk was attached while the store was unreachable.
    `replicated`: the VE file asks for a replica, or a stopped or `shared` disk has got a `RepairDisk`.
    `replica`: the host whose replica is in sync, if any. A detached disk keeps it until uploaded.
    `replica_id`: the id of that replica, if known.
    `replica_leaves`: the replica's host is being drained.
    `at_risk`: a text for users that says why a replicated disk is degraded, or "". `caveat` is its code.
    `unsaved_bytes`: the data that is not in the store yet.
    `progress`: a text for users on the progress of `StoreDisk`.
    `local_bytes`: the drive space of a served disk, which is the data that its guest has written or read.
    `fetched`: a text for users: "whole" if the disk can be read without the store, or the progress to that.
    `seals`: the ids of its seals, oldest first. `replicated_seals`: those that the `replica` has, too.
    `sealed_bytes`: the drive space of all its layers, if it has seals.
    `resyncing`: it has seals, has ended or is unreplicated, and is being copied to a replica.
    `pool`: the pool that the disk belongs in.
    `unavailable`: why its pool or its worker cannot be used, or "". Its content is then unknown.
    `shared`: that pool is shared, so a `replica` on the same export is diskless.
    `awaited`: the unavailable pool may only be slow, or down for all hosts, so the VM does not fail over.
    `scrub`: absent in a shared or unavailable pool, and in release 0.4.0.
    `restored`: it came from a backup or a clone, and the store has none of its data.
    `pool_full`: whether the pool that holds it is nearly full; None for the default pool.
    """

    disk: str
    volume: str
    vm: str = ""
    asleep: bool = False
    leased: bool = False
    fresh: bool = False
    ended: bool = False
    served: bool = True
    arriving: bool = False
    left: bool = False
    whole: bool = True
    untold: bool = False
    replicated: bool = False
    replica: str = ""
    size_bytes: int = 0
    unsaved_bytes: int = 0
    progress: str = ""
    local_bytes: int = 0
    at_risk: str = ""
    replica_leaves: bool = False
    fetched: str = ""
    seals: tuple[str, ...] = ()
    replicated_seals: tuple[str, ...] = ()
    sealed_bytes: int = 0
    resyncing: bool = False
    pool: str = DEFAULT_POOL
    unavailable: str = ""
    shared: bool = False
    awaited: bool = False
    pool_full: bool | None = None
    replica_id: str = ""
    caveat: Caveat | msgspec.UnsetType = msgspec.UNSET
    fetch_error: str = ""
    restored: bool = False
    scrub: ScrubStatus | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_redundant(self) -> bool:
        """Whether a replica is in sync on a host that stays."""
        return bool(self.replica) and not (self.at_risk or self.replica_leaves)

    @property
    def is_at_rest(self) -> bool:
        """Whether no VM uses the disk, and all of it can be read here."""
        return self.ended and self.whole and not (self.left or self.unavailable)

    @property
    def stays_in_pools(self) -> bool:
        """Whether it has data that only a request by name may upload, unless a host runs 0.4.0."""
        return bool(self.unsaved_bytes or self.seals or self.unavailable)

    @property
    def moved_bytes(self) -> int:
        """The bytes that a migration copies: all unsaved data, and other data that the guest has used."""
        return 0 if self.shared else max(self.unsaved_bytes, self.local_bytes)


class FetchReport(msgspec.Struct, frozen=True):
    """The state of a host's background fetch.

    `replicas`: by id, the same text as `LocalDisk.fetched`.
    `incomplete`: how many of its disks and replicas still depend on the image store.
    `failure`: why one of them makes no progress. `full`: that is a lack of space.
    """

    replicas: dict[str, str] = {}
    enabled: bool = False
    incomplete: int = 0
    failure: str = ""
    full: bool = False


class ListDisks(Ask["DisksListed"], frozen=True):
    """List this host's disks. The store is queried at most once per disk."""


class DisksListed(Answer, frozen=True):
    """All disks on this host, unless there is an `error`. `full`: their drive is nearly full.

    `room_bytes`: the free space for disks on that drive, if known. `replicas`: see `FetchReport`.
    """

    disks: tuple[LocalDisk, ...] = ()
    full: bool = False
    error: str = ""
    room_bytes: int | None = None
    replicas: dict[str, str] = {}


class StoreDisk(Ask["DiskStored"], frozen=True):
    """Upload an `ended` or `left` disk as the latest version of `image`.

    The local disk is kept. `image` is the volume's name, or the image of a volume in the trash. The port
    creates the image if needed, and sends `UnderWay` while it works. The request is idempotent.
    """

    disk: str
    image: str


class DiskStored(Answer, frozen=True):
    """The result of `StoreDisk`: the stored `version`, or `superseded` if the image has another writer."""

    version: int = 0
    superseded: bool = False
    error: str = ""


class SealDisk(Ask[Performed], frozen=True):
    """Seal an `ended` disk. Other hosts ask the volume manager.

    It fails unless the replica confirms the seal, or that is `temporary`. With `degraded`, a replica that
    does not confirm it is marked as behind instead. Hosts of 0.4.0 ignore that.
    Without a `seal`, it only creates the image of the volume, also for a disk in use.
    """

    disk: str
    seal: str
    temporary: bool = True
    degraded: bool = False


class RevertDisk(Ask[Performed], frozen=True):
    """Give an `ended` disk and its replica the data of one of its seals.

    After a failure the disk is inconsistent until a request succeeds. The port sends `UnderWay`.
    A `dry_run` only checks, even while a VM has the disk. Other hosts ask the volume manager for that.
    """

    disk: str
    seal: str
    dry_run: bool = False


class ReleaseSeal(Ask[Performed], frozen=True):
    """Upload a seal if its image exists and is empty, then drop it from the disk.

    The seal also becomes the latest version of the volume, unless that has newer data or another writer.
    The port sends `UnderWay` while it works. The request is idempotent.
    """

    disk: str
    seal: str
    upload: bool = True
    drop: bool = True


class CloseDisk(Ask[Performed], frozen=True):
    """Mark an unused disk `ended`, abort its `StoreDisk`, and stop serving it.

    A disk that is `left` or not `whole` is still served, so that the copy between its two hosts continues.
    """

    disk: str


class RepairDisk(Ask[Performed], frozen=True):
    """Replicate an `ended` disk with its seals, in the background, until it is closed, stored or attached.

    An unreplicated disk is `replicated` from then on. Its next start makes the replica asynchronous.
    For a running unreplicated disk, this brings an asynchronous replica up to date once.
    Both fail as `Unreachable` if neither another host nor the store could keep a second copy.
    In a shared pool, both make the disk `replicated`, and a start keeps that.
    `other_site` asks for a replica on another site: a promoted disk does not know its VM's settings.
    `host` asks for the replica there, even of a disk in use. That fails if the copy cannot start.
    With `image`, the disk is in the trash. It becomes the writer of that image, which records its replica.
    Other hosts ask the volume manager.
    """

    disk: str
    other_site: bool = False
    host: str = ""
    image: str = ""


class CreateDisks(Ask[Performed], frozen=True):
    """Give a stopped VM `ended` disks on this host. Send it to the volume manager, which adds `volumes`."""

    spec: VmSpec
    volumes: dict[str, Attachment] = {}


class TakeDisk(Ask[Performed], frozen=True):
    """Like an `Attachment` of a replicated disk, but without a VM: the new `disk` is `ended`.

    Other hosts ask the volume manager, which names the `disk`. `group` is the VM that the volume belongs to.
    """

    volume: str
    former: str
    disk: str = ""
    source: str = ""
    pool: str = DEFAULT_POOL
    group: str = ""
    other_site: bool = False


class CloneDisk(Ask[Performed], frozen=True):
    """Give a new `volume` an `ended` disk with the data of a `seal` of the disk `former`, in the same pool.

    Without a `seal`, it gets the data of that `ended` disk. Other hosts ask the volume manager, which names
    the `disk`. `original` is the volume of `former`, and `group` the VM of the new volume.
    """

    volume: str
    original: str
    seal: str = ""
    former: str = ""
    disk: str = ""
    group: str = ""
    replicated: bool = False
    other_site: bool = False


class StartScrub(Ask[Performed], frozen=True):
    """Scrub a disk and its replica in the background. Other hosts ask the volume manager."""

    disk: str
    overwrite_replica: bool = False


class ReclaimDisk(Ask[Performed], frozen=True):
    """Rename the `ended` disk `former`, and make it its volume's writer, without a replica. Idempotent."""

    disk: str
    former: str


class RelabelDisk(Ask[Performed], frozen=True):
    """Record the new name of a disk's `volume`, and abort its `StoreDisk`."""

    disk: str
    volume: str


class DropDisk(Ask[Performed], frozen=True):
    """Delete a disk that is `ended`, `left` or `arriving`. Idempotent.

    With `left`, the disk is deleted only if another host has taken it over. A disk with seals is refused.
    """

    disk: str
    left: bool = False


# --- Images in the store. Any host can answer. ----------------------------------------------------


class StoredImage(msgspec.Struct, frozen=True):
    """The state of a volume in the store. `version` is the latest, or 0 without an image.

    `age_s` is the age of the last version that changed data.
    `writer` is the most recently attached disk. It is `open` until all its writes are in the image.
    `replica` is the host whose replica of that disk is in sync, or "".
    `empty`: the disk was restored or cloned in a pool, and the latest version has none of its data.
    """

    version: int = 0
    age_s: float = 0.0
    writer: str = ""
    open: bool = False
    replica: str = ""
    empty: bool = False


class LookUpImages(Ask["ImagesFound"], frozen=True):
    """Look up volumes in the store by name."""

    names: tuple[str, ...]


class ImagesFound(Answer, frozen=True):
    """An entry for each name, unless there is an `error`. `full`: the store is nearly full."""

    images: dict[str, StoredImage] = {}
    full: bool = False
    error: str = ""


class Verb(StrEnum):
    """The operation of an `ImageTask`. Each version includes the UEFI variables and the TPM state.

    `copy`: create `image` from `source` (`NAME` or `NAME@N`). Does nothing if `image` exists, `source` is
    missing, or `source` has the same data as `unless`. A readable replica of `NAME` is committed first.
    `rename`: rename the image `source` to `image`, with its versions and saved memory. A replica is committed
    first, as for `copy`. Earlier disks are fenced: they can commit to neither name.
    `move`: give the volume `source` the name `image`, with its image, writer and replica. No data is copied.
    `source` is fenced. `unless` is its writer: after another volume has got that name, the task does nothing.
    `revert`: make `source` the latest version of `image`, which is created if needed. Earlier disks are
    fenced.
    `remove`: delete the image of a volume in the trash, with its saved memory, or the image of a seal.
    `seal`: create the empty `image` of a seal of the volume `source`, unless that volume has no image.
    A temporary seal has no `source`. Its version gets the `note`.
    `number`: reserve the next version number of `image` for the seal with the id `source`. The reply's
    `version` is that number, or 0 if either is gone. Hosts of 0.4.0 would read older data under it.
    `forget`: delete the store's writer records for `image`, unless that image exists.
    `recover`: commit another host's replica of `image`. Fails if the replica cannot be read.
    `promote`: turn the replica of `image` into an `ended` disk named `fence` on its host, and make that disk
    the image's open writer. No data is copied. The reply's `images` names the host. Fails without fencing if
    the replica is out of sync or its host is unreachable. With `source` = `BEHIND`, an out-of-sync replica is
    accepted if it is consistent and newer than the store. For a journal of an earlier release, this acts as
    `recover`. If the store is newer but damaged, `image` is reverted to the newest whole state, and a second
    entry in `images` describes that for users. `Unreachable` means that the outcome is still open.
    `probe`: the reply's `images` names the host that has confirmed a replica in sync of the
    disk `fence`, if any. With `source` = `BEHIND`, it names those with a usable stale replica instead.
    A replica that a commit has overtaken is then dropped, and the reply has the latest `version`.
    With a seal in `unless`, it names those that have this seal, and drops none.
    `snapshot`: add a version with the same data to `image`, for one checkpoint.
    `publish`: create a user-visible image from `source`: `shop.db` becomes `shop-db`, or `shop-db-2`. The
    reply's `images` has its name, if `source` exists. `publish` and `snapshot` are refused while a host has
    newer writes.
    `unpin`: release the base versions of the disks of the removed host `source`, if given. The reply's
    `images` names the removed hosts that still have pins.
    """

    COPY = "copy"
    RENAME = "rename"
    MOVE = "move"
    REVERT = "revert"
    REMOVE = "remove"
    FORGET = "forget"
    RECOVER = "recover"
    PROMOTE = "promote"
    PROBE = "probe"
    SEAL = "seal"
    NUMBER = "number"
    SNAPSHOT = "snapshot"
    PUBLISH = "publish"
    UNPIN = "unpin"


BEHIND = "behind"


class ImageTask(msgspec.Struct, frozen=True, omit_defaults=True):
    """A change to the store. Several hosts may execute it, even concurrently or late.

    `fence` is a fencing token: a disk name (`model.vm.volume.Token`). `rename`, `revert`, `forget`, `recover`
    and `promote` do nothing if the volume has a later writer. Otherwise all except `forget` record `fence` as
    the writer, already ended.
    `held`: a host has the volume's complete disk, so `copy` and `rename` commit no replica.
    `owner`: the owner of the image that `publish` creates.
    """

    verb: Verb
    image: str = ""
    source: str = ""
    fence: str = ""
    unless: str = ""
    held: bool = False
    owner: str = ""
    note: str = ""


class ChangeImage(Ask[Performed], frozen=True):
    """Execute an `ImageTask`.

    Answered by `Performed`, whose `version` is the latest of the task's `image`, or 0 if there is none.
    """

    task: ImageTask


class Forget(Ask[Performed], frozen=True):
    """Delete versions (`NAME@NUMBER`) of checkpoints, unless in use or gone."""

    images: tuple[str, ...]


class Revert(Ask[Performed], frozen=True):
    """Revert the image of a stopped VM or unused data disk to `NAME@VERSION`.

    Answered by `Performed` with the resulting version. `NAME` alone only asks for that version.
    """

    image: str
