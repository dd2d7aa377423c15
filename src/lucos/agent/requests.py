"""The requests of the API: one class per operation. The operation's name is the class name in lower case.

Its fields are the arguments. Most operations also send events while they work.
"""

from __future__ import annotations

from typing import Annotated, Any, Generic, TypeVar, get_args

import msgspec

from lucos.agent import protocol
from lucos.agent.protocol import (
    API_VERSION,
    CheckpointRow,
    DiskRow,
    Envelope,
    Finding,
    NodeRow,
    Outcome,
    VeRow,
    VmRow,
)
from lucos.errors import InputError
from lucos.model import Plan as PlanToApply
from lucos.model import VirtualEnvironment, Vjob, VjobRow
from lucos.model.commands import FilePiece, Shell
from lucos.model.datadisk import DiskName
from lucos.model.fleet import Fleet
from lucos.model.hardware import CD_DRIVES
from lucos.model.network import TcpPort
from lucos.model.vmfields import SHUTDOWN_MAX_S

R = TypeVar("R", covariant=True)
VolumeId = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]{0,20}\Z")]


class Request(msgspec.Struct, Generic[R], frozen=True, forbid_unknown_fields=True):
    """`R` is the type of the result."""

    @property
    def op(self) -> str:
        return type(self).__name__.lower()

    @classmethod
    def result_type(cls) -> type[R]:
        (base,) = cls.__orig_bases__  # type: ignore[attr-defined]
        return get_args(base)[0]  # type: ignore[no-any-return]

    @property
    def args(self) -> dict[str, Any]:
        """The arguments that differ from their defaults: an older agent refuses those it does not know."""
        fields = msgspec.structs.fields(self)
        return {f.name: value for f in fields if (value := getattr(self, f.name)) != f.default}


class Ping(Request[dict[str, Any]], frozen=True):
    """Answers with `node`, `version`, `pid`, and the `cpus` that VMs may use there."""


class Doctor(Request[list[Finding]], frozen=True):
    everyone: bool = False


class Ps(Request[list[VmRow]], frozen=True):
    """`stopped`: include stopped VMs. `quick`: wait less than a second for hosts."""

    ve: str = ""
    stopped: bool = False
    quick: bool = False


class Nodes(Request[list[NodeRow]], frozen=True):
    quick: bool = False


class Ves(Request[list[VeRow]], frozen=True):
    pass


class Info(Request[protocol.Info], frozen=True):
    """`name`: a VM, VE, vjob, host or data disk. `@h1` is always a host, `data+disk` a disk."""

    name: str


class Cdrom(Request[Outcome], frozen=True):
    """Put an `image` into a CD drive of a VM; "" empties the drive."""

    vm: str
    image: str = ""
    drive: Annotated[int, msgspec.Meta(ge=1, le=CD_DRIVES)] = 1


class Disks(Request[list[DiskRow]], frozen=True):
    """The data disks. `volumes`: the disks of VMs too. `set_aside`: only those that are set aside."""

    volumes: bool = False
    set_aside: bool = False


class Recover(Request[Outcome], frozen=True):
    """Bring back the volume `id`, which is set aside: as the new data `disk`, or under its former name.

    With `restart`, a VM that runs with the disk of that name is shut down for it, and started again.
    """

    id: VolumeId
    disk: DiskName | None = None
    restart: bool = False


class Discard(Request[list[Outcome]], frozen=True):
    """Delete the volume `id`, which is set aside, for good. With the id "", all that are set aside."""

    id: VolumeId


class Undo(Request[list[Outcome]], frozen=True):
    """Take back the last `delete` or `restore` of a VE or of its VMs."""

    ve: str


class Store(Request[None], frozen=True):
    """If the `image` is the disk of a stopped VM, wait until it has all that the VM wrote."""

    image: str


class Losses(Request[list[str]], frozen=True):
    """What would be lost with a host, in words. Without `node`: with the asked one."""

    node: str = ""


class Disk(Request[Outcome], frozen=True):
    """`verb`: create, attach, detach, resize, snapshot, revert or rm.

    `from_store`: attach the stored version, even if a lost host had newer data.
    """

    verb: str
    disk: DiskName
    vm: str = ""
    size_gib: int = 0
    image: str = ""
    version: int = 0
    note: str = ""
    from_store: bool = False


class Events(Request[None], frozen=True):
    """`near`: ask only hosts in the agent's view, and do not warn of silent ones."""

    since_s: float = 0.0
    limit: int = 100
    follow: bool = False
    near: bool = False


class Run(Request[VeRow], frozen=True):
    """Start a VE. After `timeout_s`, if it is given, the agent stops waiting for the hosts."""

    ve: VirtualEnvironment
    timeout_s: float | None = None


class Deploy(Request[list[Outcome]], frozen=True):
    """When the client goes away, no more VMs start."""

    fleet: Fleet


class Plan(Request[protocol.Proposal], frozen=True):
    """Without a VE: a plan that ends all violations."""

    ve: VirtualEnvironment | None = None


class Apply(Request[list[Outcome]], frozen=True):
    """`plan`: that of a `Proposal`."""

    ve: VirtualEnvironment
    plan: PlanToApply
    timeout_s: float | None = None


class Pause(Request[list[Outcome]], frozen=True):
    """`target`, here and below: a VM, or a VE for all its VMs."""

    target: str


class Resume(Request[list[Outcome]], frozen=True):
    target: str


class Stop(Request[list[Outcome]], frozen=True):
    """Shut VMs down. Their power is cut after `timeout_s`; 0 means each VM's `shutdown_timeout_s`.

    Their disks stay on their hosts. With `store`, it ends when the image store has them.
    """

    target: str
    timeout_s: Annotated[float, msgspec.Meta(ge=0, le=SHUTDOWN_MAX_S)] = 0.0
    store: bool = False


class Kill(Request[list[Outcome]], frozen=True):
    target: str


class Reboot(Request[list[Outcome]], frozen=True):
    """`hard`: reset the VMs without shutting their guests down."""

    target: str
    hard: bool = False


class Exec(Request[list[protocol.GuestRan]], frozen=True):
    """Run a `line` of the shell in guests. `target` may be a pattern, such as `shop.web*`.

    `parallel`: in so many at a time; 0: in all. `data`: its standard input. `binary`: `out` is in base64.
    `vms`: exactly these, instead of `target`. `shell`: `sh`, `powershell`, or `any`: PowerShell on Windows
    and sh elsewhere. `piece`: append `data` to a file, or read from it, instead of running `line`.
    """

    target: str
    line: str
    timeout_s: float = 60.0
    parallel: int = 0
    data: Annotated[bytes, msgspec.Meta(max_length=2**20)] = b""
    binary: bool = False
    vms: tuple[str, ...] = ()
    shell: Shell = "sh"
    piece: FilePiece | None = None


class Start(Request[list[Outcome]], frozen=True):
    """`from_store`: use the stored disks, even if a lost host had newer data."""

    target: str
    from_store: bool = False


class Delete(Request[list[Outcome]], frozen=True):
    """Delete VMs. With `keep_disks`, their disks become images."""

    target: str
    keep_disks: bool = False


class Suspend(Request[list[Outcome]], frozen=True):
    ve: str


class Checkpoint(Request[list[Outcome]], frozen=True):
    target: str
    note: str = ""
    memory: bool = False


class Checkpoints(Request[list[CheckpointRow]], frozen=True):
    """Without `ve`, lists the checkpoints of all VEs."""

    ve: str = ""


class Forget(Request[None], frozen=True):
    ve: str
    checkpoint: int


class Restore(Request[list[Outcome]], frozen=True):
    """`checkpoint`: 0 is the newest."""

    ve: str
    checkpoint: int = 0


class Adopt(Request[Outcome], frozen=True):
    vm: str
    ve: str = ""
    node: str = ""


class Release(Request[Outcome], frozen=True):
    vm: str


class Migrate(Request[Outcome], frozen=True):
    """Without a `node`, to the host of its replica, or else to the least loaded one that takes it."""

    vm: str
    node: str = ""
    force: bool = False


class Load(Request[Outcome], frozen=True):
    """`wait_s`: how long to wait for a guest that is still starting."""

    vm: str
    workload: str
    wait_s: float = 300.0


class Console(Request[None], frozen=True):
    """After the answer the socket carries the serial line both ways."""

    vm: str


class Screen(Request[None], frozen=True):
    """After the answer the socket carries the VM's screen as VNC, until the VM leaves its host."""

    vm: str


class Connect(Request[None], frozen=True):
    """After the answer the socket carries a TCP connection to a port of the VM."""

    vm: str
    port: TcpPort


class Login(Request[protocol.Login], frozen=True):
    """Returns what `ssh` needs to reach and verify a VM."""

    vm: str


class Drain(Request[protocol.DrainReport], frozen=True):
    """Without `timeout_s` it waits until no VM has been on its way for five minutes, then for the disks."""

    node: str
    wait: bool = True
    timeout_s: float | None = None


class Undrain(Request[None], frozen=True):
    node: str


class Evacuate(Request[list[Outcome]], frozen=True):
    """Empty the asked host, which shuts down. VMs that cannot move, or not within `move_s`, are suspended."""

    move_s: float | None = None


class Invite(Request[protocol.Invitation], frozen=True):
    """Let other hosts join, for an hour."""


class Leave(Request[None], frozen=True):
    """Stop the asked agent."""


class Depart(Request[None], frozen=True):
    """Take the asked host out of the LUC: its part of the registry, its name, its certificate."""

    force: bool = False


class Remove(Request[None], frozen=True):
    """Remove a host that is gone for good. Others refuse it if it comes back."""

    node: str


class Queue(Request[list[VjobRow]], frozen=True):
    pass


class Submit(Request[list[VjobRow]], frozen=True):
    """Submits all jobs, or none if one is invalid."""

    vjobs: list[Vjob]


class Cancel(Request[VjobRow], frozen=True):
    """Of an array, the answer is its first job."""

    name: str


class Prioritize(Request[list[VjobRow]], frozen=True):
    name: str
    priority: Annotated[int, msgspec.Meta(ge=-1000, le=1000)]


class History(Request[list[VjobRow]], frozen=True):
    """Jobs that have ended and those in the queue: all, or one job or array."""

    name: str = ""


class Purge(Request[list[VjobRow]], frozen=True):
    """Deletes a job or an array from the history."""

    name: str


class Upload(Request[str], frozen=True):
    """Stores a job's input (tar with gzip), or appends to `file`. Answers with its name."""

    data: bytes
    file: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]*\Z")] = ""


class Download(Request[bytes], frozen=True):
    """2 MiB of a file that an `Exit` names; less at its end."""

    file: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-z.]{1,64}\Z")]
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0


REQUESTS: dict[str, type[Request[Any]]] = {kind.__name__.lower(): kind for kind in Request.__subclasses__()}


def read_request(line: bytes) -> Request[Any]:
    """Decode a client's request; raises `InputError`."""
    try:
        envelope = msgspec.json.decode(line, type=Envelope)
    except ValueError as error:
        raise InputError(f"not a request: {error}") from None
    if envelope.v != API_VERSION:
        raise InputError(f"API version {envelope.v}; this agent speaks {API_VERSION}")
    if envelope.op not in REQUESTS:
        raise InputError(f"no operation {envelope.op!r}")
    try:
        request: Request[Any] = msgspec.json.decode(envelope.args, type=REQUESTS[envelope.op])
    except msgspec.MsgspecError as error:
        raise InputError(f"{envelope.op}: {error}") from None
    return request
