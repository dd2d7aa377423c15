"""The requests from an agent to its host's disk service, with their wire names and answers.

`daemon.py` maps each to its handler. The service outlives its agent, so either may be the older one. Names
never change, and a new argument has a default, which is not sent.
"""

from __future__ import annotations

from collections.abc import Mapping

from lucos.actors.cargo import CargoResult, CreateCargoDisk, Step
from lucos.actors.disks import CloneDisk, FetchReport, ImageTask, LocalDisk, StoredImage
from lucos.disks.guest.attachment import Attach as Attach
from lucos.disks.guest.folders import Label
from lucos.disks.migration.crossing import Backlog
from lucos.disks.migration.tunnel import Way
from lucos.disks.nbd.core.library import Unavailable
from lucos.disks.nbd.faults import ExportHealth
from lucos.disks.pools.table import PoolChange
from lucos.disks.service.control import Request, request
from lucos.images.blobs.pending import Destination
from lucos.images.peers import Peer
from lucos.model.vm.pools import PoolRow
from lucos.model.vm.redundancy import StoreCopies
from lucos.storage.backups.restores import Following
from lucos.storage.repository import Backup, Pruned, Target, Verified

# --- The life of a disk ---------------------------------------------------------------------------------


@request("pools")
class Pools(Request[tuple[PoolRow, ...]]):
    """This host's pools, after the `change`."""

    change: PoolChange | None = None


@request("place")
class Place(Request[None]):
    """Record the pool that each disk belongs in. Disks move there in the background."""

    pools: dict[str, str]


@request("resize")
class Resize(Request[None]):
    """Set a disk's size from QEMU's next connection on."""

    disk: str
    size_bytes: int


@request("end")
class End(Request[None]):
    """The disk's VM, booted from `image`, has stopped."""

    disk: str
    vm: str = ""
    image: str = ""


@request("store")
class Store(Request[int]):
    """Upload a stopped disk. The answer is its version, or 0 if the image has another writer."""

    disk: str
    image: str
    unsaved_bytes: int = 0


@request("shut")
class Shut(Request[None]):
    """Mark a disk as stopped, abort its upload, and stop serving it."""

    disk: str


@request("relabel")
class Relabel(Request[None]):
    """Record the new name of a disk's volume."""

    disk: str
    volume: str


@request("drop")
class Drop(Request[None]):
    """Delete a stopped, handed-over or incoming disk; with `left`, only a handed-over disk."""

    disk: str
    left: bool = False


@request("names")
class Names(Request[list[str]]):
    """The disks whose VMs are on this host."""


@request("list")
class ListDisks(Request[tuple[tuple[LocalDisk, ...], bool, int]]):
    """All disks, whether their drive is nearly full, and its free bytes. `machines` labels VMs' disks."""

    machines: Mapping[str, Label] | None = None


@request("fetch_status")
class FetchStatus(Request[FetchReport]):
    """Whether this host's disks and replicas still depend on the image store."""


@request("health")
class Health(Request[dict[str, ExportHealth]]):
    """The last error of each disk, and how long its guest has been waiting."""


@request("workers")
class Workers(Request[dict[str, int]]):
    """The process id of each disk's worker; 0 while it restarts. A replica is named replicas/ID."""


@request("core")
class Core(Request[Unavailable | None]):
    """Why the service runs without the compiled core; None if it uses it."""


@request("transfers")
class Transfers(Request[dict[str, tuple[str, int, int]]]):
    """Transfers in progress, by disk or VM: the step, bytes done and total bytes."""


@request("share")
class Share(Request[None]):
    """Give these disks their shares of the service's time, and all others the default share."""

    shares: dict[str, int]


# --- Durability -----------------------------------------------------------------------------------------


@request("save")
class Save(Request[None]):
    """Upload the disk as it is now, while its guest runs on."""

    disk: str
    vm: str
    image: str


@request("unsaved")
class Unsaved(Request[tuple[int, float]]):
    """How many flushed bytes only this host may have, and since when (Unix time)."""

    disks: list[str]


@request("replicate")
class Replicate(Request[None]):
    """Begin or end the replication of a disk."""

    disk: str
    vm: str
    image: str
    on: bool
    other_site: bool = False
    group: str = ""


@request("replicas")
class Replicas(Request[str]):
    """For people: which hosts keep the replicas of these disks, or why none does."""

    disks: list[str]


# --- Checkpoints, saved memory and firmware -------------------------------------------------------------


@request("prepare")
class Prepare(Request[None]):
    """Make the disk's checkpoints versions of the image named `vm`, which is based on `origin`."""

    disk: str
    vm: str
    origin: str


@request("mark")
class Mark(Request[None]):
    """Take a checkpoint of the disk as it is now."""

    disk: str
    note: str = ""


@request("seal")
class Seal(Request[bool]):
    """Seal the disk and its replica. The answer is False if the disk needs `Mark` instead."""

    disk: str
    seal: str
    temporary: bool = False
    degraded: bool = False


@request("clone")
class Clone(Request[None]):
    """Create a stopped disk from a seal on this host."""

    order: CloneDisk


@request("seal_stopped")
class SealStopped(Request[None]):
    """Seal a stopped VM's disk, and its replica unless the seal is `temporary`. See `SealDisk`."""

    disk: str
    seal: str
    temporary: bool = True
    degraded: bool = False


@request("repair_disk")
class RepairDisk(Request[None]):
    """Replicate a stopped VM's disk until it is closed; see `actors.disks.RepairDisk`."""

    disk: str
    other_site: bool = False
    host: str = ""
    image: str = ""


@request("start_scrub")
class StartScrub(Request[None]):
    """See `actors.disks.StartScrub`."""

    disk: str
    overwrite_replica: bool = False


@request("reclaim_disk")
class ReclaimDisk(Request[None]):
    """Bring a disk back from the trash; see `actors.disks.ReclaimDisk`."""

    disk: str
    former: str


@request("revert_disk")
class RevertDisk(Request[float | None]):
    """Give a stopped VM's disk and its replica the data of a seal. A dry run returns its `space_share`."""

    disk: str
    seal: str
    dry_run: bool = False


@request("release_seal")
class ReleaseSeal(Request[None]):
    """Upload a seal if its image is empty, then drop it."""

    disk: str
    seal: str
    upload: bool = True
    drop: bool = True


@request("kept")
class Kept(Request[int]):
    """Wait until the disk's checkpoint is in the store. The answer is its version."""

    disk: str


@request("remember")
class Remember(Request[None]):
    """Keep a file with a VM's memory beside the version (`NAME@NUMBER`) of its disk."""

    image: str
    path: str


@request("recall")
class Recall(Request[None]):
    """Write the memory stored with the version `image` to a file."""

    image: str
    path: str


@request("recall_shared")
class RecallShared(Recall):
    """Like `Recall`, but the host caches the memory for a while and serves it to others."""


@request("copy_memory")
class CopyMemory(Request[None]):
    """Copy a VM's memory file to the attached disk of a memory volume, or back."""

    disk: str
    vm: str
    path: str
    to_disk: bool


@request("choose_pool")
class ChoosePool(Request[str]):
    """The key of the pool that takes new files for the pool `name`."""

    name: str


@request("abort_transfer")
class AbortTransfer(Request[None]):
    """Make a copy of the VM's memory fail, if one is in progress."""

    vm: str


@request("forget")
class Forget(Request[None]):
    """Drop versions (`NAME@NUMBER`) that checkpoints made, unless they are in use."""

    images: list[str]


@request("save_nvram")
class SaveNvram(Request[None]):
    """Copy a VM's UEFI variables and TPM to the store if they have changed."""

    disk: str
    vm: str
    origin: str


@request("restore_nvram")
class RestoreNvram(Request[None]):
    """Restore a VM's UEFI variables and TPM state: from its `own` image if that exists, else from `image`."""

    disk: str
    image: str
    firmware: str
    own: str = ""


# --- Migration. An `address` is host:port of the other host's service -----------------------------------


@request("precopy")
class Precopy(Request[int | None]):
    """Copy a disk ahead of its VM. The answer is the bytes left, or None once the VM may move."""

    disk: str
    address: str
    rate_bytes_s: float = 0.0


@request("send_disks")
class SendDisks(Request[None]):
    """Copy a running VM's disks to another cell; see `DiskCrossings`."""

    disks: dict[str, str]
    path: str


@request("receive_disks")
class ReceiveDisks(Request[None]):
    """The other end of `SendDisks`. `leftovers` is as in `Arrival`."""

    disks: dict[str, str]
    path: str
    leftovers: dict[str, str]


@request("create_cargo")
class CreateCargo(Request[None]):
    """Create a stopped disk for the data of another site."""

    order: CreateCargoDisk


@request("carry")
class Carry(Request[CargoResult]):
    """One step of a stopped disk's or a checkpoint's copy to another site."""

    disk: str
    step: Step


@request("disk_backlog")
class DiskBacklog(Request[Backlog]):
    """The progress of `SendDisks`. With `finish`, its last round starts."""

    path: str
    finish: bool = False


@request("send")
class Send(Request[None]):
    """Make the other host serve the disk too."""

    disk: str
    address: str
    meeting: str = ""


@request("leave")
class Leave(Request[Way]):
    """Make the other host expect a VM and its boot disk. The answer has the sockets that lead there."""

    disk: str
    address: str
    vm: str


@request("set_tunnel_timeout")
class SetTunnelTimeout(Request[None]):
    """Set how long the other host of a migration may be silent; see `TunnelTimeout`."""

    disk: str
    timeout_s: float


@request("limit_tunnel")
class LimitTunnel(Request[None]):
    """Limit the rate of a migration's memory, after compression. 0: no limit."""

    disk: str
    rate_bytes_s: float


@request("tunnel_rate")
class TunnelRate(Request[float]):
    """The bytes per second that the link carries for a migration's memory; see `LinkMeter`."""

    disk: str


@request("keep")
class Keep(Request[None]):
    """Cancel the migration of a disk."""

    disk: str
    address: str
    meeting: str = ""


@request("gone")
class Gone(Request[None]):
    """The disk's VM has moved to another host."""

    disk: str


@request("take")
class Take(Request[None]):
    """The disk's VM has arrived on this host."""

    disk: str


@request("elsewhere_bytes")
class ElsewhereBytes(Request[int | None]):
    """Bytes of these disks still to fetch from the migration source; None once they are complete."""

    disks: list[str]


# --- Images ---------------------------------------------------------------------------------------------


@request("describe")
class Describe(Request[dict[str, str]]):
    """An image's metadata."""

    image: str


@request("make")
class Make(Request[None]):
    """Create the image of a data disk unless it exists. It begins as `image`, or empty."""

    disk: str
    size_bytes: int
    image: str = ""


@request("revert")
class Revert(Request[int]):
    """Revert the image of a stopped VM or a detached data disk to `NAME@VERSION`."""

    image: str


@request("room")
class Room(Request[dict[str, int]]):
    """How many bytes the disks of VMs take in the store."""

    vms: list[str]


@request("sizes")
class Sizes(Request[dict[str, int]]):
    """The size in bytes of each image that exists."""

    images: list[str]


@request("look_up")
class LookUp(Request[tuple[dict[str, StoredImage], bool]]):
    """What the store has of these volumes, and whether it is nearly full."""

    names: list[str]


@request("change")
class Change(Request[tuple[int, tuple[str, ...]]]):
    """Carry out a task. The answer is the latest version of its image, and the images that it published."""

    task: ImageTask


@request("cd")
class Cd(Request[str]):
    """`NAME@NUMBER` of a CD, or "" if it was removed."""

    image: str


@request("empty_disk")
class EmptyDisk(Request[str]):
    """The name of an image that has no data, and asks for the same hardware as the CD."""

    cd: str


@request("hold")
class Hold(Request[None]):
    """Keep local copies of these images, from which VMs may have to restart."""

    images: list[str]


# --- Backups. A request with the `job` of one that still runs waits for that one -------------------------


@request("back_up")
class BackUp(Request[Backup]):
    """Back up versions (`NAME@NUMBER`) with their UEFI variables and TPM, by the names in `disks`.

    The disks in `hosts` are seals (`NAME@seal-ID`) on those hosts.
    """

    job: str
    target: Target
    name: str
    disks: dict[str, str]
    documents: dict[str, bytes] = {}
    labels: dict[str, str] = {}
    time_s: float = 0.0
    id: str = ""
    piece_bytes: int = 0
    parent: str = ""
    hosts: dict[str, Peer] = {}


@request("restore_disk")
class RestoreDisk(Request[int]):
    """Make a new image of a backup's disk. The answer is its version; if `lazy`, before its data is here."""

    job: str
    target: Target
    backup: str
    disk: str
    image: str
    of: str = "vm"
    lazy: bool = True
    ve: str = ""
    into: Destination = "store"


@request("compare_disk")
class CompareDisk(Request[bool]):
    """Whether an image has the same data as a backup's disk."""

    job: str
    target: Target
    backup: str
    disk: str
    image: str


@request("restore_room")
class RestoreRoom(Request[int | None]):
    """How many bytes more the store can take, after the restores under way. None if it has no limit."""


@request("use_targets")
class UseTargets(Request[None]):
    """Set the cluster's backup targets, from which this host reads the missing data of restored images."""

    targets: list[Target]


@request("restores")
class Restores(Request[list[Following]]):
    """The cluster's restored images whose data is not yet completely in the store."""


@request("verify_backups")
class VerifyBackups(Request[Verified]):
    """Verify `backups` by reading them back; all backups if the list is empty."""

    job: str
    target: Target
    backups: list[str] = []


@request("scrub_target")
class ScrubTarget(Request[Verified]):
    """Like `VerifyBackups`, but throttled, and for 1/`parts` of the packs, starting after `cursor`."""

    job: str
    target: Target
    parts: int
    cursor: str = ""


@request("scrub_store")
class ScrubStore(Request[None]):
    """Read the next slice of this host's store back, or the `whole` store, and repair damaged chunks."""

    job: str
    whole: bool = False


@request("scrub_trouble")
class ScrubTrouble(Request[str]):
    """What the scrub of this host's store has found, or why it has failed; "" if all is well."""


@request("prune_backups")
class PruneBackups(Request[Pruned]):
    """Delete the backups in `remove`, abandon the sessions in `abandon`, and free unreferenced data."""

    job: str
    target: Target
    remove: list[str] = []
    abandon: list[str] = []
    spare: list[str] = []


@request("backup_jobs")
class BackupJobs(Request[dict[str, tuple[str, int, int]]]):
    """For each running job: its step, bytes done and total bytes (0 if unknown)."""


@request("cancel_backup_job")
class CancelBackupJob(Request[None]):
    """End a job if it runs."""

    job: str


# --- Hosts ----------------------------------------------------------------------------------------------


@request("know")
class Know(Request[None]):
    """Set the other hosts, this host's site, and whether this host `leaves` the cluster."""

    others: list[Peer]
    site: str = ""
    leaves: bool = False


@request("void")
class Void(Request[None]):
    """Revoke the certificates of removed hosts that were issued up to these Unix times."""

    until: dict[str, float]


@request("reloads")
class Reloads(Request[None]):
    """Does nothing. An agent of 0.4.0 asks it before a CA rotation."""


@request("reach_registry")
class ReachRegistry(Request[None]):
    """The registry's current endpoints."""

    endpoints: list[str]


@request("forget_host")
class ForgetHost(Request[None]):
    """A host was permanently removed from the cluster."""

    node: str


@request("hand_over")
class HandOver(Request[None]):
    """Hand this host's images over to the others, or keep all here if it is `alone`."""

    alone: bool


@request("hand_over_step")
class HandOverStep(Request[int]):
    """Work on the hand-over to the other hosts for some seconds. Answers the percentage done."""


@request("stay")
class Stay(Request[None]):
    """Cancel the hand-over of this host's images."""


@request("store_sites")
class StoreSites(Request[list[str] | None]):
    """The sites over which copies of images are spread; None unless the hosts share their images."""


@request("store_health")
class StoreHealth(Request[StoreCopies | None]):
    """The last count of all images' copies, if this host makes it. With `fresh`, any host counts now."""

    fresh: bool = False


@request("last")
class Last(Request[bool]):
    """Blocks until the service stops, so that the caller learns of the exit at once."""
