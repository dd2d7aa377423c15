"""The ports: the messages by which trackers use the outside world. An adapter answers each port.

| port       | actor name    | real adapter                     | embedded / simulated            |
|------------|---------------|----------------------------------|---------------------------------|
| Hypervisor | `hypervisor`  | `hypervisors.libvirt.adapter`    | `hypervisors.simulated.adapter` |
| Registry   | `registry`    | SQLite, etcd (`actors.real`)     | `actors.simulated.registry`     |
| Links      | `links`       | `hostnet.links` (Linux)          | `hypervisors.simulated.links`   |
| Solver     | `solver`      | a process (`actors.real.solver`) | `actors.simulated.solver`       |
| Transport  | (World.send)  | gRPC and sealed UDP              | simulated network               |
| Clock      | (World.after) | asyncio                          | virtual                         |

`actors.links` has the messages of Links, `actors.disks` those about disks and images, and
`actors.crossing` those for live migration between cells.
Other hosts send the messages with a `tag` to the host actor, which
checks and forwards them. The tag is the name that older agents know.
"""

from __future__ import annotations

import msgspec

from lucos.actors.attribution import By
from lucos.actors.crossing import Arrival
from lucos.actors.disks import Attachment
from lucos.actors.message import Answer, Ask, Message, Reminder
from lucos.actors.performed import Performed as Performed
from lucos.actors.performed import Ran as Ran
from lucos.common.errors import ErrorKind
from lucos.model import AnyAction, Resume, VmSpec, VmState
from lucos.model.numa import NumaNode
from lucos.model.vm.guest_commands import FilePiece, Shell
from lucos.placement.problem import Budget, Problem, Solution

HYPERVISOR = "hypervisor"
REGISTRY = "registry"
LINKS = "links"
SOLVER = "solver"

# --- Hypervisor ---------------------------------------------------------------------------------

LEFT = "@left"
"""In place of an image: boot from the VM's own disk of its last run, or from its image if it has none."""
LAST = "@last"
"""Like `LEFT`, after a host was lost with the latest writes: boot from what the store has."""


class Perform(Ask[Performed], frozen=True):
    """Do `action` on this host's hypervisor. The sender always gets exactly one `Performed`.

    Boot needs `spec`. `image` overrides the spec's image, and may be `LEFT` or `LAST`. Booting an `adopted`
    VM takes it over, and starts it if it is off. `volumes` says by name how the VM gets its volumes; the port
    names the disks of others itself. The disks of an ended VM stay on the host, unless they are `fresh`.

    Resuming a VM that was suspended elsewhere needs `spec`, and its checkpoint as `image`. With the
    checkpoint of another VM, the action `clones` that VM.

    Shutdown cuts the power after `timeout_s`, and says so in the answer's `note`. Other actions that save or
    load a VM have no time limit: they fail when they stall. Until the answer to this or any other message,
    the port reports its progress by `UnderWay`.

    Migrate needs `destination_address`; `bandwidth_mibps` 0 means no cap. `timeout_s` limits the memory
    transfer (0: no limit). An aborted VM stays on the source. With `post_copy` a slow migration switches to
    the destination early, and then cannot be aborted. `force` overrides the refusal on QEMU < 8.
    """

    action: AnyAction
    spec: VmSpec | None = None
    destination_address: str = ""
    bandwidth_mibps: float = 0.0
    timeout_s: float = 60.0
    force: bool = False
    image: str = ""
    post_copy: bool = False
    volumes: dict[str, Attachment] = {}
    arrival: Arrival | None = None
    numa_nodes: tuple[int, ...] = ()  # of the destination

    @property
    def clones(self) -> bool:
        return isinstance(self.action, Resume) and self.image.partition("@")[0] not in ("", self.action.vm)


class CutPower(Ask[Performed], frozen=True):
    """Power off a VM that is shutting down. Answered by `Performed`, with `Refused` for any other VM."""

    vm: str


class AbortMigration(Message, frozen=True):
    """Abort the migration of `vm` away from this host, if one runs; its `Perform` then fails.

    It also aborts a suspend or a resume. A `Kill` must follow an aborted resume.
    """

    vm: str


class SetWorkload(Ask[Performed], frozen=True, tag="SetLoad"):
    """Tell the guest to run another workload."""

    vm: str
    workload: str
    by: By = msgspec.UNSET


class Reboot(Ask[Performed], frozen=True, tag="RebootVm"):
    """Reboot a running VM; answered by `Performed` when it boots. `hard` skips the guest's shutdown."""

    vm: str
    hard: bool = False
    by: By = msgspec.UNSET


class RunCommand(Ask[Performed], frozen=True, tag="RunInVm"):
    """Run a shell line in a guest with `data` as input, or wait for the earlier command with that `pid`.

    Answered by `Performed` with `ran` when the command ends, or after `for_s` at the latest. With a
    `piece` no line runs: `data` is appended to that file, or the output is what was read.
    """

    vm: str
    line: str = ""
    pid: int = 0
    for_s: float = 5.0
    data: bytes = b""
    shell: Shell = "sh"
    piece: FilePiece | None = None


class SetSpec(Ask[Performed], frozen=True, tag="Redescribe", omit_defaults=True):
    """Replace the stored description of a VM, or `only` some fields.

    Choices that the hypervisor made at boot stay. It first attaches, detaches and enlarges disks to match.
    It hot-plugs NICs. If it cannot, the VM keeps all its old NICs, and the answer's `note` says why.
    `volumes` is as in `Perform`; the host actor sets it.
    """

    spec: VmSpec
    only: tuple[str, ...] = ()
    volumes: dict[str, Attachment] = {}


class GiveBack(Ask[Performed], frozen=True, tag="GiveVmBack"):
    """Return an adopted VM to libvirt without stopping it."""

    vm: str


class Guard(Message, frozen=True):
    """Allow the leased VMs in `vms` to run until `until_s` on the host's clock (self-fencing).

    The hypervisor freezes other leased VMs now, and all at that time, even if the agent has died. A later
    `Guard` can unfreeze them. Answered by `Performed` if it has a `call_id`.
    """

    until_s: float
    vms: tuple[str, ...]
    call_id: int = 0


class Curb(Ask[Performed], frozen=True):
    """Shorten the `Guard` of a previous agent to `until_s`."""

    until_s: float


class Ping(Ask["Pinged"], frozen=True):
    """Check that a guest is alive. `for_s` is the timeout for the mini guest."""

    vm: str
    for_s: float = 8.0


MINI_PORT, AGENT_PORT = "org.lucos.guest.0", "org.qemu.guest_agent.0"


class Pinged(Performed, frozen=True):
    """Whether the guest answered on `port`.

    Without a `port`, the guest has none open or, if `ok`, the check was skipped. It is skipped while the VM
    is held, busy or not running, and when the hypervisor fails. After a missed ping, `io_count` counts the
    guest's completed disk requests and sent packets, and `run_delay_s` is as in `VmSample`.
    """

    port: str = ""
    io_count: int = 0
    run_delay_s: float = 0.0


FREEZE_S = 90.0
"""How long a `Hold` waits for a guest to flush, while others wait frozen. Windows gives up after 60 s."""


class Hold(Ask[Performed], frozen=True, tag="HoldVm"):
    """Prepare a VM for a checkpoint at the same instant as other VMs.

    The guest flushes its writes; with `still` it is paused. The sender chooses the number `hold`. A
    `Checkpoint` or `LetGo` with that number releases the VM. As the sender may fail, the VM is also released
    after `for_s` without a `RenewHold`, and when the port restarts. Without `freeze` the guest is not asked
    to flush.
    """

    vm: str
    hold: int
    for_s: float
    still: bool = False
    freeze: bool = True


class RenewHold(Message, frozen=True):
    """Restart the `for_s` of a VM's hold, if it is held under that number."""

    vm: str
    hold: int


class LetGo(Message, frozen=True, tag="LetVmGo"):
    """Release a VM if it is held under that number."""

    vm: str
    hold: int


class Checkpoint(Ask[Performed], frozen=True, tag="TakeCheckpoint"):
    """Store the VM's disk as the next version of the image named after it.

    Data disks are stored too, and the answer's `images` are their versions. `disk` selects one data disk
    alone. Memory is stored for a suspended VM, or with `memory`. With a `hold`, the VM must have stayed
    paused under that number, and is released. If the boot disk gets a seal, the memory goes to the
    `memory_volume` instead, which the host actor adds to `volumes`.

    `seals` has a seal's id by volume. Such a disk is sealed instead, if its replica confirms the seal or that
    is `temporary`. `images` then has its reference, and `version` is 0 for a sealed boot disk.
    With `degraded` it needs no replica, and the sender has the seal copied. `boot_only` omits data disks.
    """

    vm: str
    note: str = ""
    hold: int = 0
    memory: bool = False
    disk: str = ""
    by: By = msgspec.UNSET
    seals: dict[str, str] = {}
    memory_volume: str = ""
    volumes: dict[str, Attachment] = {}
    temporary: bool = False
    degraded: bool = False
    boot_only: bool = False


class Sample(Ask["Sampled"], frozen=True):
    """Ask for the VMs of this host and their counters.

    With `period_s`, a port that notices changes keeps answering until the next `Sample`. It answers at the
    end of each period in which a VM came, left, or changed its state or CPU demand. While the total demand is
    within `calm_pct`, it may withhold demands until the sender gets another message. Other ports answer once.
    """

    period_s: float = 0.0
    calm_pct: tuple[float, float] | None = None


class VmSample(msgspec.Struct, frozen=True):
    """Counters of one VM since its QEMU process started on this host. A migration resets them.

    `run_delay_s` is the time that its threads were runnable but not running: demand that a saturated host
    hides. An `incoming` VM is still being received, and does not run here yet. A `migrating` VM is being sent
    away. `wanted_pct` is the current CPU demand in percent of a core. It is negative if the port does not
    know the demand, which must then be derived from the counters. `trouble` says why the guest fails to boot.
    With the `cause` `ErrorKind.DISK_FAILED`, it says why the disk fails; such a VM runs while it retries.
    """

    spec: VmSpec
    state: VmState
    cpu_time_s: float = 0.0
    run_delay_s: float = 0.0
    memory_used_mib: float = 0.0
    incoming: bool = False
    migrating: bool = False
    workload: str = ""
    wanted_pct: float = -1.0
    trouble: str = ""
    cause: ErrorKind = ErrorKind.NONE

    @property
    def crosses_in(self) -> bool:
        """Whether the VM comes from another cell. It has a lease and volumes here, but no reservation."""
        return self.incoming and self.migrating


class Sampled(Answer, frozen=True):
    """A reading that started at `time_s` on the host's monotonic clock, and took `took_s`.

    Repeated answers to a `Sample` are `partial`: `vms` has the changed VMs and `gone` the vanished ones.
    `others` always lists all unmanaged VMs, by the hypervisor's names; stopped ones are `ready`. Their
    `memory_used_mib`, and the `set_aside_mib` reserved for huge pages, are not available to the cluster.
    `counted` becomes `Node.counted`, unless the reading is partial.
    `numa`: what is free on each NUMA node.
    """

    time_s: float
    vms: tuple[VmSample, ...] = ()
    error: str = ""
    partial: bool = False
    gone: tuple[str, ...] = ()
    took_s: float = 0.0
    others: tuple[VmSample, ...] = ()
    set_aside_mib: float = 0.0
    counted: dict[str, int] | None = None
    numa: tuple[NumaNode, ...] = ()


class Subscribe(Message, frozen=True):
    """Ask the hypervisor port to send `DomainChanged` to the sender from now on."""


SWITCHED_OFF = "its guest switched itself off"
PANIC = "kernel panic"
DISK_FAILED, DISK_RECOVERED = "disk-failed", "disk-recovered"
DISK_TROUBLE = "paused for its disk: "


class DomainChanged(Message, frozen=True):
    """A VM of this host changed by itself or by a call.

    `change`: started, incoming, arrived (a migration came in), left (migrated away), stopped,
    crashed, paused, resumed, suspended, rebooted, migration-failed, connection-lost, connection-restored
    (the last two with an empty `vm`: the hypervisor itself went away or came back). `detail` says why, where
    that is known: `SWITCHED_OFF` for a guest that stopped by itself. A guest that does not come up is stuck,
    and unstuck when it recovers. `DISK_FAILED` and `DISK_RECOVERED` come once, however often a VM retries.
    The `cause` of a guest that is stuck in a panic is `ErrorKind.KERNEL_PANIC`. A VM that has
    arrived runs, unless it is `paused`.
    """

    vm: str
    change: str
    detail: str = ""
    spec: VmSpec | None = None
    cause: ErrorKind = ErrorKind.NONE
    paused: bool = False


# --- Registry -----------------------------------------------------------------------------------


class Record(msgspec.Struct, frozen=True):
    """One record. `version` grows by one at each write, `epoch` each time that its lease is taken.

    `holder` has the lease, or is empty. Only the registry's clock decides when a lease expires.
    """

    key: str
    value: bytes
    version: int
    holder: str = ""
    epoch: int = 0


class RegistryGet(Ask["RegistryReply"], frozen=True):
    """The records whose key starts with `prefix` (a whole key is its own prefix), sorted by key.

    With `keys_only` they come without their values. With `exact`, only the record whose key is `prefix`.
    `also` has fewer than `KEYS_AT_ONCE` more prefixes, which are read at the same instant.
    """

    prefix: str
    keys_only: bool = False
    exact: bool = False
    also: tuple[str, ...] = ()


KEYS_AT_ONCE = 32


class RecordChange(msgspec.Struct, frozen=True):
    """Write `value` (None: delete) to a record that is at `expected_version` (0: absent)."""

    key: str
    value: bytes | None
    expected_version: int = 0


class RegistryPut(Ask["RegistryReply"], frozen=True):
    """Write `value` if the record's version is still `expected_version` (0: it must not exist).

    `expected_value` must match too, unless it is empty: versions start again after a deletion.
    `also` changes fewer than `KEYS_AT_ONCE` other records. One conflict refuses the whole transaction.
    If the write creates the record, `holder` gets its lease for `ttl_s`.
    """

    key: str
    value: bytes
    expected_version: int
    expected_value: bytes = b""
    also: tuple[RecordChange, ...] = ()
    holder: str = ""
    ttl_s: float = 0.0


class RegistryDelete(Ask["RegistryReply"], frozen=True):
    """Delete if the record's version is still `expected_version`."""

    key: str
    expected_version: int


class RegistryLease(Ask["RegistryReply"], frozen=True):
    """Take or renew the lease of a record for `ttl_s` (0 releases it); refused while another holds it.

    The lease lasts at least `ttl_s` from the time of the request, and may last longer.
    """

    key: str
    holder: str
    ttl_s: float


class RegistryWatch(Message, frozen=True):
    """Watch the records with these prefixes, instead of those that the sender watched before.

    A registry that cannot watch, such as SQLite, does not answer.
    """

    prefixes: tuple[str, ...]


class RegistryChanged(Reminder, frozen=True):
    """A watch has started, was interrupted, or has seen a put or a delete. Lease changes are not reported."""


class RegistryReply(Answer, frozen=True):
    """On a conflict, `ok` is False and `records` has the current record. `error`: the registry failed.

    A failed write may still take effect, even later. Read the record again to find out.
    """

    ok: bool
    records: tuple[Record, ...] = ()
    error: str = ""


# --- Solver -------------------------------------------------------------------------------------


class Warm(Message, frozen=True):
    """Start the solver, as a problem may come soon. No answer."""


class Solve(Ask["Solved"], frozen=True):
    """Solve a placement problem; answered by one `Solved` within `deadline_s` from now.

    Problems are solved one at a time, in the order of arrival.
    """

    problem: Problem
    budget: Budget
    deadline_s: float


class Solved(Answer, frozen=True):
    """The solution, or why there is none (`kind` is the name of the error class in lucos.common.errors)."""

    solution: Solution | None = None
    error: str = ""
    kind: ErrorKind = ErrorKind.NONE
