"""The results of operations."""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec

from lucos.common.jsonlines import Failure
from lucos.model import Constraint, Detail, Event, VmSpec
from lucos.model import Outcome as Outcome
from lucos.model import VjobRow as VjobRow
from lucos.model.caveats import Caveat
from lucos.model.conditions import Condition
from lucos.model.energy import PowerDraw
from lucos.model.events import EventKind
from lucos.model.ready import ready
from lucos.model.ve.changes import Change
from lucos.model.ve.proposal import Proposal as Proposal
from lucos.model.vm.exposure import Exposure as Exposure
from lucos.model.vm.lan_filter import FilterDrop


@ready
class VmRow(msgspec.Struct, frozen=True, tag="vm"):
    """A VM.

    `id`: full name, such as `shop.web1`.
    `state`: `ready`, `running`, `stuck`, `paused`, `sleeping` (suspended) or `killed`.
    `cpu`: virtual CPUs.
    `cpu_demand_pct`: CPU demand, in percent of a core.
    `cpu_used_pct`: actual CPU use.
    `migrating_to`: the destination of its live migration.
    `address`: its IPv4 address in the network of its VE.
    `trouble`: why a `stuck` guest does not come up, or why a VM is `paused` for its disk.
    `no_heartbeat`: why a VM with `heartbeat_s` has no heartbeat.
    `doing`: the action under way, such as `shutdown`, `reboot` or `suspend`.
    `at_risk`: why a replicated or stopped VM may lose data with one host, or lacks its second site.
    `caveat`: the code of a running VM's `at_risk`; absent if it has none.
    `owner`: the owner of its VE. The `tags` are the VE's, too.
    `backup`: why the backup of its VE is old or has failed, or that a restore still needs its target.
    `pending`: the changes that wait for a reboot; absent if there are none.
    `devices`: its host devices by class; absent if there are none.
    """

    id: str
    ve: str
    state: str
    node: str
    cpu: int
    memory_mib: int
    cpu_demand_pct: float
    cpu_used_pct: float
    image: str
    workload: str
    migrating_to: str = ""
    address: str = ""
    trouble: str = ""
    no_heartbeat: str = ""
    doing: str = ""
    at_risk: str = ""
    owner: str = ""
    tags: tuple[str, ...] = ()
    backup: str = ""
    pending: tuple[Change, ...] | msgspec.UnsetType = msgspec.UNSET
    devices: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    caveat: Caveat | msgspec.UnsetType = msgspec.UNSET


@ready
class NodeRow(msgspec.Struct, frozen=True, tag="node"):
    """A host.

    `status`: `alive`, `suspect`, `dead` or `left`.
    `cpu_capacity_pct`: CPU available to the cluster's VMs, in percent of a core.
    `cpu_demand_pct`: the CPU demand of these VMs.
    `memory_capacity_mib`: memory available to these VMs.
    `violation`: what is wrong: an overload, a broken rule, a drain that is not done.
    `partition`: the partition that the host belongs to.
    `cpu_others_pct`: CPU used by VMs that the cluster does not manage.
    `memory_others_mib`: memory used by unmanaged VMs and by huge pages.
    `conditions`: what is wrong with the host itself, such as a drive that is nearly full.
    `witness`: true on a host that only votes in the registry; otherwise left out.
    `power`: the watts that the host draws, with their source; left out if unknown.
    """

    name: str
    site: str
    status: str
    address: str
    cpu_capacity_pct: float = 0.0
    cpu_demand_pct: float = 0.0
    memory_capacity_mib: float = 0.0
    memory_used_mib: float = 0.0
    vms: int = 0
    draining: bool = False
    violation: str = ""
    partition: str = ""
    cpu_others_pct: float = 0.0
    memory_others_mib: float = 0.0
    conditions: tuple[Condition, ...] = ()
    witness: bool | msgspec.UnsetType = msgspec.UNSET
    power: PowerDraw | msgspec.UnsetType = msgspec.UNSET


class SiteVmRow(VmRow, frozen=True):
    """A VM of another autonomous site. `id` and `ve` start with `SITE/`.

    `age_s`: the age of this last known state; 0 if the site has just answered.
    """

    age_s: float = 0.0


class SiteNodeRow(NodeRow, frozen=True):
    """A host of another autonomous site. `name` starts with `SITE/`.

    `age_s`: the age of this last known state; 0 if the site has just answered.
    """

    age_s: float = 0.0


@ready
class VeRow(msgspec.Struct, frozen=True, tag="ve"):
    """A virtual environment.

    `disk_mib`: the space that the disks of its stopped VMs use in the image store.
    `owner`: the user who started it first; empty if an earlier release wrote its record.
    `backup_s`: the Unix time at which its last good backup began; 0 if none is known.
    """

    name: str
    state: str
    vms: int
    running: int
    nodes: tuple[str, ...] = ()
    disk_mib: float = 0.0
    owner: str = ""
    tags: tuple[str, ...] = ()
    backup_s: float = 0.0


class Verdict(msgspec.Struct, frozen=True):
    """Whether a site `survives` a fault; null if that is not verified. `why` explains all but a yes."""

    survives: bool | None = None
    why: str = ""


@ready
class SiteRow(msgspec.Struct, frozen=True):
    """A site.

    `name`: empty for hosts without a site.
    `voters`: its voters in the registry.
    `host_loss`: after the loss of any one of its hosts, the registry works and VMs with `restart` fail over.
    `uplink_loss`: it keeps working while cut off from all other sites.
    `site_loss`: after its loss, its VMs with `restart` fail over to other sites.
    `registry`: the site after which its registry is named; empty if the cluster has one registry.
    `primary`: its registry orders the changes of shared settings.
    `age_s`: the age of these facts; null if the site has never answered, and the counts are unknown.
    `error`: why the site is unreachable.
    `lag_s`: the age of the oldest standby copy of its VEs; null without such copies.
    `relayed`: other sites cannot dial it, and use relays.
    `relay_lost`: it is unreachable because no relay answers, and may still run.
    `tags`: those of its autonomous site.
    """

    name: str
    hosts: int = 0
    hosts_up: int = 0
    vms: int = 0
    voters: int = 0
    host_loss: Verdict = Verdict()
    uplink_loss: Verdict = Verdict()
    site_loss: Verdict = Verdict()
    registry: str = ""
    primary: bool = False
    age_s: float | None = None
    error: str = ""
    lag_s: float | None = None
    relayed: bool = False
    relay_lost: bool = False
    tags: tuple[str, ...] = ()


class RecoveryRow(msgspec.Struct, frozen=True):
    """A VE of a lost site.

    `data_s`: the Unix time of its standby copy; 0 if none has arrived. All later writes are missing.
    `missing_s`: how long after that time the site last answered.
    `error`: why the VE does not run.
    `site`: the holder of the copy.
    """

    ve: str
    data_s: float = 0.0
    missing_s: float = 0.0
    error: str = ""
    site: str = ""


@ready
class CheckpointRow(msgspec.Struct, frozen=True):
    """A checkpoint of a VE.

    `time_s`: Unix time.
    `images`: the version that each VM's disk and each data disk became.
    `memory`: whether memory was kept too.
    `group`: the same in all parts of one checkpoint of a spanning VE.
    """

    ve: str
    number: int
    time_s: float
    note: str = ""
    images: dict[str, str] = {}
    memory: bool = False
    group: str | msgspec.UnsetType = msgspec.UNSET


@ready
class DiskRow(msgspec.Struct, frozen=True):
    """A data disk, or the disk of a VM.

    `size_gib`: the minimum size; 0 for the size of its source `image`.
    `vm`: the VM that it is attached to. `node` is that VM's host, if it runs.
    `room_mib`: the space that it uses in the image store.
    `size_mib`: its size as a guest sees it.
    `id`: its volume's id; a data disk has none until it is first attached.
    `kind`: `data`, `vm` or `memory`.
    `state`: its volume's state.
    `hosts`: the hosts that may have data (`unsaved_mib`) that is not in the store yet.
    `safety`: where its newest data is, in words.
    `at_risk`: why it is degraded; absent if it is not.
    `why`: why it is in the trash.
    `expires_s`: seconds until it is deleted from the trash; null if it does not expire.
    `kept_for`: the checkpoint that needs it, and so keeps it from being deleted.
    `owner`: the user who made the data disk.
    `fetched`: `whole` if its host can read it without the image store, or the progress to that in words.
    `replica_fetched`: the same for its replica in sync; `unknown` if that host does not report it.
    `scrubbed_s`: when its last scrub on its host ended (Unix time); absent if none has.
    `scrub`: the progress of a running scrub, or what the last one left out, in words; else absent.
    `damage`: what a scrub could not repair; else absent.
    `pool`: the pool that its VM's settings name; empty if all VMs use only `default`.
    """

    name: str
    size_gib: int
    vm: str = ""
    node: str = ""
    image: str = ""
    room_mib: float = 0.0
    size_mib: float = 0.0
    id: str = ""
    kind: str = "data"
    state: str = ""
    hosts: tuple[str, ...] = ()
    unsaved_mib: float = 0.0
    safety: str = ""
    why: str = ""
    expires_s: float | None = None
    kept_for: str = ""
    owner: str = ""
    tags: tuple[str, ...] = ()
    fetched: str = ""
    pool: str = ""
    replica_fetched: str = ""
    at_risk: str | msgspec.UnsetType = msgspec.UNSET
    scrubbed_s: float | msgspec.UnsetType = msgspec.UNSET
    scrub: str | msgspec.UnsetType = msgspec.UNSET
    damage: str | msgspec.UnsetType = msgspec.UNSET


class DeletionRow(msgspec.Struct, frozen=True):
    """Deleted `vms` of a VE, which `undo` restores for `expires_s` more seconds.

    `newer`: how many later deletions and restores of the VE `undo` takes back first.
    """

    ve: str
    vms: tuple[str, ...]
    expires_s: float
    newer: int = 0


@ready
class Info(msgspec.Struct, frozen=True):
    """The details of one object.

    `kind`: `vm`, `ve`, `vjob`, `node` or `disk`. It determines which optional fields are set. `file` is the
    text of the VE file. Viewers get neither that nor the `cloud_init` of `spec`.
    `revision` is a VE's revision, for `apply`. `files` and `rules_for_all` are as in a `VeFile`.
    `drops`: what the LAN filter has dropped in the last 10 minutes, for a VM or a VE of up to 16 LAN VMs.
    """

    kind: str
    name: str
    row: VmRow | NodeRow | VeRow | VjobRow | None = None
    spec: VmSpec | None = None
    constraints: tuple[Constraint, ...] = ()
    vms: tuple[VmRow, ...] = ()
    facts: dict[str, Detail] = {}
    file: str = ""
    revision: str = ""
    files: dict[str, str] = {}
    rules_for_all: bool = False
    drops: tuple[FilterDrop, ...] | msgspec.UnsetType = msgspec.UNSET


@ready
class GuestRan(msgspec.Struct, frozen=True):
    """The result of a command in a guest.

    `code`: its exit code. `out`, `err`: its output. `error`: why the result is missing or incomplete.
    """

    vm: str
    code: int | None = None
    out: str = ""
    err: str = ""
    error: str = ""


@ready
class Login(msgspec.Struct, frozen=True):
    """`user`: the account that the VE file names. `host_key`: the VM's ssh host key, if LUC OS made it.

    `other_host_keys`: those that the VM's user data sets.
    """

    vm: str
    user: str = ""
    host_key: str = ""
    other_host_keys: tuple[str, ...] = ()


@ready
class Invitation(msgspec.Struct, frozen=True):
    """The arguments of `luc cluster join ADDRESS TOKEN`, valid for `valid_s`. `node` in `site` invites."""

    node: str
    address: str
    token: str
    valid_s: float
    site: str = ""


class Holdup(msgspec.Struct, frozen=True):
    """A host that blocks a key rotation: `why`, and the `fix`."""

    node: str
    why: str
    fix: str


@ready
class KeyState(msgspec.Struct, frozen=True):
    """The status of the cluster's keys. Times are Unix times.

    `certificate_until_s`: when the asked host's certificate expires.
    `authority_until_s`: when the CA expires.
    `membership_since_s`: when the last rotation of the gossip key started; 0 if unknown.
    `changing`: the current step of a key rotation; empty for none.
    `waiting`: how many hosts have not done that step.
    `holdups`: the hosts, among the first 20 of these, that are blocked.
    `fingerprint`: of the CA, for `luc login`. During a CA rotation, of the new CA.
    `affects_clients`: HTTPS clients depend on the CA, which `luc host rm` rotates.
    `waking`: the hosts, among those first 20, that slept and are booting.
    """

    certificate_until_s: float
    authority_until_s: float
    membership_since_s: float = 0.0
    changing: str = ""
    waiting: int = 0
    holdups: tuple[Holdup, ...] = ()
    fingerprint: str = ""
    affects_clients: bool = False
    waking: tuple[str, ...] = ()


@ready
class BmcRow(msgspec.Struct, frozen=True):
    """A host's BMC. `verified`: it is known to belong to the host. Only a check reports `on` and `watts`."""

    node: str
    address: str
    user: str
    fingerprint: str
    verified: bool
    error: str = ""
    on: bool | None = None
    watts: float | None = None


class PowerRow(msgspec.Struct, frozen=True):
    """A host's power `state`: on, stopping, asleep, waking, wake-failed, or unknown if the host has failed.

    `stays_on`: why it cannot be switched off. `proved`: it has woken with its BMC settings, in `wake_s`.
    `since_s` (Unix time), `by`, `cause` and `error` describe the last change.
    """

    node: str
    state: str
    stays_on: tuple[str, ...] = ()
    proved: bool = False
    wake_s: float = 0.0
    since_s: float = 0.0
    by: str = ""
    cause: str = ""
    error: str = ""


class DrainReport(msgspec.Struct, frozen=True):
    """What became of the VMs of a drained host.

    `moved`: VMs that left.
    `stuck`: VMs and disks that could not, each with the reason.
    `disk_mib`: for each VM that left, about how much of its disks was copied.
    """

    node: str
    moved: tuple[str, ...] = ()
    stuck: dict[str, str] = {}
    disk_mib: dict[str, int] = {}


WARNING = EventKind.WARNING
"""The public alias of the event kind that warns of an incomplete result."""


class OperationState(StrEnum):
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
    CANCELLED = "cancelled"
    UNKNOWN = "unknown"


@ready
class OperationRow(msgspec.Struct, frozen=True):
    """An operation that has an id.

    `subject`: what it is about, such as a VM, a host or a VE file.
    `caller`: who asked for it.
    `node`: the host that was asked, and runs it.
    `started_s`: Unix time.
    `state`: `running`, `done`, `failed`, `cancelled` or `unknown`.
    `ended_s`: Unix time; 0 if its host has not reported completion.
    `progress`: its latest event, while it runs.
    `note`: why an early stop was requested after the hosts had received the order.
    `error`: why it is not `done`: `kind`, `message` and `hint`.
    `has_result`: whether `result` is there. Lists leave it out.
    `owner`: the owner for whom the caller acted; absent if that is the caller.
    """

    id: str
    op: str
    subject: str
    caller: str
    node: str
    started_s: float
    state: OperationState = OperationState.RUNNING
    ended_s: float = 0.0
    progress: Event | None = None
    note: str = ""
    error: Failure | None = None
    has_result: bool = False
    result: Any = None
    owner: str | msgspec.UnsetType = msgspec.UNSET


class Status(StrEnum):
    OK = "ok"
    WARNING = "warning"
    ERROR = "error"


@ready
class Finding(msgspec.Struct, frozen=True):
    """One line of `luc doctor`. `fix` is the command that repairs the fault, or else brief advice."""

    node: str
    check: str
    status: Status
    text: str
    fix: str = ""


@ready
class ImageRow(msgspec.Struct, frozen=True):
    """An image.

    `version`: the number of its latest version, which `size_bytes` and `time_s` describe.
    `tags`: the names of versions, each with its number.
    `about`: how it boots. With the key `of` it belongs to a VM or a job.
    `serving`: where `luc image serve` serves it on the asked host.
    `owner`: the user who imported or cloned it.
    `image_tags`: the tags that select the image.
    `own_bytes`: with `room`, the space that only this image uses.
    `shared_bytes`: with `room`, the space that it shares with other images.
    """

    name: str
    version: int
    size_bytes: int
    time_s: float
    tags: dict[str, int]
    about: dict[str, str]
    serving: str | None
    owner: str = ""
    image_tags: tuple[str, ...] = ()
    own_bytes: int | msgspec.UnsetType = msgspec.UNSET
    shared_bytes: int | msgspec.UnsetType = msgspec.UNSET


@ready
class ImageList(msgspec.Struct, frozen=True):
    """The images that were asked for.

    `hidden`: how many more `everything` would list.
    """

    images: list[ImageRow]
    hidden: int = 0


@ready
class ImageDetails(msgspec.Struct, frozen=True):
    """One version of an image. Fields that `ImageRow` has mean the same.

    `data_bytes`: its size without the holes.
    `modified_bytes`: uncommitted writes to the disk that the asked host serves.
    """

    name: str
    version: int
    size_bytes: int
    data_bytes: int
    time_s: float
    note: str
    tags: dict[str, int]
    about: dict[str, str]
    codec: str
    chunk_bytes: int
    blob: str
    serving: str | None
    modified_bytes: int
    owner: str = ""
    image_tags: tuple[str, ...] = ()


@ready
class VersionRow(msgspec.Struct, frozen=True):
    """A version in the log of an image.

    `changed_bytes`: how much differs from the version before it; null if that one is gone.
    """

    version: int
    time_s: float
    changed_bytes: int | None
    size_bytes: int
    tags: list[str]
    note: str


@ready
class ImageVersion(msgspec.Struct, frozen=True):
    """The version that an operation has made or found.

    `data_bytes`: after an import, its size without the holes.
    `has_disk`: whether the asked host has served the image, and so may have writes that are in no version.
    `modified_bytes`: how much of these an export or a clone of `NAME` lacks.
    `time_s`: when the version was made.
    """

    name: str
    version: int
    size_bytes: int
    about: dict[str, str] = {}
    data_bytes: int = 0
    has_disk: bool = False
    modified_bytes: int = 0
    time_s: float = 0.0


class ImageOffer(msgspec.Struct, frozen=True):
    """The arguments for `pullimage`. `note` identifies the version."""

    ticket: str
    size_bytes: int
    note: str


class PulledImage(msgspec.Struct, frozen=True):
    """`sent_bytes`: the compressed data of the last attempt. `changed`: false if the image was up to date."""

    name: str
    version: int
    sent_bytes: int
    changed: bool = True


class ByteRange(msgspec.Struct, frozen=True):
    """A part of a disk."""

    offset: int
    size_bytes: int


@ready
class ImageDiff(msgspec.Struct, frozen=True):
    """Where two versions differ, by whole chunks.

    `before`: the first of them, as `NAME@VERSION`.
    `after`: the second.
    `next_offset`: if there are more ranges, ask again with this `offset`; else 0.
    """

    before: str
    after: str
    ranges: list[ByteRange]
    next_offset: int = 0


@ready
class ImageCollection(msgspec.Struct, frozen=True):
    """The result of a garbage collection.

    `writers`: hosts that are writing an image, so some data was kept.
    `nameless_pins`: whether disks of an earlier release keep data.
    """

    objects: int
    size_bytes: int
    writers: tuple[str, ...] = ()
    nameless_pins: bool = False


class DamageRow(msgspec.Struct, frozen=True):
    """An object that is damaged or missing in a store.

    `provider`: that store; empty if the object is nowhere.
    `lost`: whether no store has an intact copy.
    `images`: the versions that need it.
    """

    key: str
    provider: str
    problem: str
    lost: bool
    images: tuple[str, ...] = ()


@ready
class ImageVerification(msgspec.Struct, frozen=True):
    """The result of verifying the image store.

    `damages`: the first 10,000.
    `more_damages`: how many others there are.
    `damaged`: all versions that need a damaged object.
    """

    objects: int
    size_bytes: int
    damages: list[DamageRow]
    more_damages: int = 0
    damaged: tuple[str, ...] = ()


class Obstacle(msgspec.Struct, frozen=True):
    """What blocks a command, and the `fix`."""

    text: str
    fix: str


class SplitPlan(msgspec.Struct, frozen=True):
    """What moves when `site` becomes autonomous. `replicas` lists the disks whose replica changes sides."""

    site: str
    hosts: tuple[str, ...]
    other_hosts: tuple[str, ...]
    ves: tuple[str, ...]
    disks: tuple[str, ...]
    images: tuple[str, ...]
    voters: tuple[str, ...]
    replicas: tuple[str, ...]
    owners: tuple[str, ...]
    obstacles: tuple[Obstacle, ...]


class SplitStatus(msgspec.Struct, frozen=True):
    """The latest split, if any. The last `phase` is `done`, or `aborted` with a cause in `why`."""

    site: str = ""
    phase: str = ""
    waiting: tuple[str, ...] = ()
    why: str = ""


class SiteVeRow(VeRow, frozen=True):
    """A VE of another autonomous site. `name` starts with `SITE/`.

    `age_s`: the age of this last known state; 0 if the site has just answered.
    """

    age_s: float = 0.0
