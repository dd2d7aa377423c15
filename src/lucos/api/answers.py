"""The results of operations."""

from __future__ import annotations

from enum import StrEnum

import msgspec

from lucos.model import Constraint, Detail, VmSpec
from lucos.model import Outcome as Outcome
from lucos.model import VjobRow as VjobRow
from lucos.model.proposal import Proposal as Proposal
from lucos.model.ready import ready


@ready
class VmRow(msgspec.Struct, frozen=True, tag="vm"):
    """A VM.

    `id`: full name, such as `shop.web1`.
    `state`: `ready`, `running`, `stuck`, `paused`, `sleeping` (suspended) or `killed`.
    `cpu`: virtual CPUs.
    `cpu_demand_pct`: what the VM wants, in percent of a core.
    `cpu_used_pct`: what it gets.
    `migrating_to`: the host it is moving to.
    `address`: its IPv4 address in the network of its VE.
    `trouble`: why a `stuck` guest does not come up, or why a VM is `paused` for its disk.
    `no_heartbeat`: why a VM with `heartbeat_s` has no heartbeat.
    `doing`: the action under way, such as `shutdown`, `reboot` or `suspend`.
    `at_risk`: why a replicated VM is not as safe as its file asks.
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


@ready
class NodeRow(msgspec.Struct, frozen=True, tag="node"):
    """A host.

    `status`: `alive`, `suspect`, `dead` or `left`.
    `cpu_capacity_pct`: what VMs of the LUC may use now, in percent of a core.
    `cpu_demand_pct`: what they want.
    `memory_capacity_mib`: what they may use now.
    `violation`: what is wrong: an overload, a broken rule, a drain that is not done.
    `partition`: the partition that the host belongs to.
    `cpu_others_pct`: used by VMs that are not of the LUC.
    `memory_others_mib`: the same, and huge pages.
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


@ready
class VeRow(msgspec.Struct, frozen=True, tag="ve"):
    """A virtual environment.

    `disk_mib`: what the disks of VMs that are stopped take in the image store.
    """

    name: str
    state: str
    vms: int
    running: int
    nodes: tuple[str, ...] = ()
    disk_mib: float = 0.0


@ready
class CheckpointRow(msgspec.Struct, frozen=True):
    """A checkpoint of a VE.

    `time_s`: Unix time.
    `images`: the version that each VM's disk and each data disk became.
    `memory`: whether memory was kept too.
    """

    ve: str
    number: int
    time_s: float
    note: str = ""
    images: dict[str, str] = {}
    memory: bool = False


@ready
class DiskRow(msgspec.Struct, frozen=True):
    """A data disk, or the disk of a VM.

    `size_gib`: at least; 0 for as much as the `image` that it began as.
    `vm`: who has it, on `node` if that runs.
    `room_mib`: what it takes in the image store.
    `size_mib`: its size as a guest sees it.
    `id`: of its volume; a data disk has none until a VM has had it.
    `kind`: `data` or `vm`.
    `state`: of its volume.
    `hosts`: those that may have data of it that the store lacks, `unsaved_mib` of it.
    `safety`: where its newest data is, in words.
    `why`: why it is set aside.
    `expires_s`: in how many seconds it is then deleted; null if no time runs.
    `kept_for`: the checkpoint that needs it, and so keeps it from being deleted.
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


@ready
class Info(msgspec.Struct, frozen=True):
    """Everything known of one object.

    `kind`: `vm`, `ve`, `vjob`, `node` or `disk`. It says which of the optional fields are there. `file` is
    the text of the VE file.
    """

    kind: str
    name: str
    row: VmRow | NodeRow | VeRow | VjobRow | None = None
    spec: VmSpec | None = None
    constraints: tuple[Constraint, ...] = ()
    vms: tuple[VmRow, ...] = ()
    facts: dict[str, Detail] = {}
    file: str = ""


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
    """`user`: the account that the VE file names. `host_key`: the VM's ssh host key, if LUC OS made it."""

    vm: str
    user: str = ""
    host_key: str = ""


@ready
class Invitation(msgspec.Struct, frozen=True):
    """The arguments of `luc join ADDRESS TOKEN`, valid for `valid_s`. `node` is the inviting host."""

    node: str
    address: str
    token: str
    valid_s: float


@ready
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


WARNING = "warning"
"""The kind of event that warns of an incomplete answer."""


class Status(StrEnum):
    OK = "ok"
    WARNING = "warning"
    ERROR = "error"


@ready
class Finding(msgspec.Struct, frozen=True):
    """One line of `luc doctor`. `fix` is the command that mends it, or a short sentence when none does."""

    node: str
    check: str
    status: Status
    text: str
    fix: str = ""
