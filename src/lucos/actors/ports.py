"""The ports: what trackers ask of the world outside, as messages. Each adapter is an actor that answers.

| port       | actor name   | real adapter                    | embedded / simulated             |
|------------|--------------|---------------------------------|----------------------------------|
| Hypervisor | `hypervisor` | `hypervisors.libvirt_adapter`   | `hypervisors.simulated`          |
| Registry   | `registry`   | SQLite, etcd (`actors.real`)    | `actors.simulated.registry`      |
| Links      | `links`      | `hypervisors.links` (Linux)     | `hypervisors.simulated_links`    |
| Solver     | `solver`     | a process (`actors.real.solver`) | `actors.simulated.solver`       |
| Transport  | (World.send) | gRPC and sealed UDP             | simulated network                |
| Clock      | (World.now_s, World.after) | asyncio           | virtual                          |

`actors.links` has the messages of Links. Other hosts send the messages with a `tag` to the host actor, which
checks and forwards them. The tag is the name that older agents know.
"""

from __future__ import annotations

import msgspec

from lucos.actors.message import Message, Reminder
from lucos.model import AnyAction, Resume, VmSpec, VmState
from lucos.placement.problem import Budget, Problem, Solution
from lucos.plain import one_line

HYPERVISOR = "hypervisor"
REGISTRY = "registry"
LINKS = "links"
SOLVER = "solver"

# --- Hypervisor ---------------------------------------------------------------------------------

LEFT = "@left"
"""Instead of an image: a VM boots from its own disk as it left that, and from its image if it has none."""
LAST = "@last"
"""The same when what was written last is lost with a host: from what the store has."""


class Perform(Message, frozen=True):
    """Do `action` on this node's hypervisor; answered by one `Performed` to the sender, whatever happens.

    `spec` goes with boot, and `image` when its disk shall be that of another image than `spec` names, or
    `LEFT` or `LAST`. When a VM has ended, the store keeps its disk unless its `spec` says `fresh`. Both
    go with the resume of a VM that slept elsewhere: `image` is the checkpoint of its sleep.
    With the checkpoint of another VM it `clones` that.
    To boot a VM that is `adopted` is to take it over as it runs, and to start it if it is off.
    `destination_address` (the peer's migration address) goes with migrate, and `bandwidth_mibps` 0 means no
    cap. Migrations end by `timeout_s` at the latest: converged, or aborted with
    the VM still running at the source. With `post_copy` one that takes long goes on at the destination before
    all of its memory is there, and then has no way back. `force` overrides the refusal on QEMU < 8.
    """

    call_id: int
    action: AnyAction
    spec: VmSpec | None = None
    destination_address: str = ""
    bandwidth_mibps: float = 0.0
    timeout_s: float = 60.0
    force: bool = False
    image: str = ""
    post_copy: bool = False

    @property
    def clones(self) -> bool:
        return isinstance(self.action, Resume) and self.image.partition("@")[0] not in ("", self.action.vm)


class Ran(msgspec.Struct, frozen=True):
    """A command in a guest, by its process there. It has no `code` while it runs.

    `out` and `err` are what it has printed, `cut` if that was too much.
    """

    pid: int
    code: int | None = None
    out: bytes = b""
    err: bytes = b""
    cut: bool = False

    @property
    def err_tail(self) -> str:
        """The end of `err` as one line, for messages."""
        return one_line(self.err.decode(errors="replace").strip()[-200:])


class Performed(Message, frozen=True):
    """Outcome of what was asked of the hypervisor. `downtime_ms` is the guest's freeze in a migration,
    `version` what a `Checkpoint` made, `time_s` when it was done by the host's clock, for people. `images`
    are those that a `Discard` made of disks, by VM, "" for one that had none.

    On failure `error` says why, and `kind` is the name of the error class in lucos.errors.
    """

    call_id: int
    ok: bool
    error: str = ""
    kind: str = ""
    duration_s: float = 0.0
    downtime_ms: float = 0.0
    version: int = 0
    time_s: float = 0.0
    images: tuple[str, ...] = ()
    ran: Ran | None = None


class AbortMigration(Message, frozen=True):
    """Abort the migration of `vm` away from this node, if one runs; its `Perform` then fails."""

    vm: str


class SetWorkload(Message, frozen=True, tag="SetLoad"):
    """Tell the guest to run another workload; answered by `Performed`."""

    call_id: int
    vm: str
    workload: str


class Reboot(Message, frozen=True, tag="RebootVm"):
    """Have the guest of a running VM boot again; answered by `Performed` when it does.

    It shuts down first, unless this is `hard`: then nobody asks it.
    """

    call_id: int
    vm: str
    hard: bool = False


class RunCommand(Message, frozen=True, tag="RunInVm"):
    """Have a VM's guest run a line of its shell with `data` as input, or wait for the one with that `pid`.

    Answered by `Performed` with what it `ran`: when that has ended, and after `for_s` at the latest.
    """

    call_id: int
    vm: str
    line: str = ""
    pid: int = 0
    for_s: float = 5.0
    data: bytes = b""


class SetSpec(Message, frozen=True, tag="Redescribe", omit_defaults=True):
    """Write another description of the VM of that id into its own record; answered by `Performed`.

    What its hypervisor decided when it began stays. With `only`, just these fields change.
    First it gets the data disks that are described, and no others, and larger disks where it says so.
    """

    call_id: int
    spec: VmSpec
    only: tuple[str, ...] = ()


class GiveBack(Message, frozen=True, tag="GiveVmBack"):
    """Leave a VM that was adopted to the hypervisor, as it runs; answered by `Performed`."""

    call_id: int
    vm: str


class Guard(Message, frozen=True):
    """Until `until_s` on the node's clock those of its leased VMs may run that are in `vms`.

    All others are frozen, and so are all when that time is over, whatever becomes of the agent. A frozen VM
    goes on when a later `Guard` allows it. Answered by `Performed` if it has a `call_id`.
    """

    until_s: float
    vms: tuple[str, ...]
    call_id: int = 0


class Curb(Message, frozen=True):
    """Those that a former agent's `Guard` allows to run may do so until `until_s` at the latest.

    Answered by `Performed`.
    """

    call_id: int
    until_s: float


class Ping(Message, frozen=True):
    """Ask the guest for a sign of life; answered by `Performed`, or not at all.

    One that stands still for its checkpoint is alive.
    """

    call_id: int
    vm: str


class Hold(Message, frozen=True, tag="HoldVm"):
    """Make a VM ready for a checkpoint of the same instant as others; answered by `Performed`.

    Its guest brings what it wrote to its disk; once `still`, it does not run. `hold` is a number of the
    asker's own. The VM goes on with `Checkpoint` or `LetGo` of that number, and by itself after `for_s`, or
    when the port begins anew: whoever held it may be gone.
    """

    call_id: int
    vm: str
    hold: int
    for_s: float
    still: bool = False


class LetGo(Message, frozen=True, tag="LetVmGo"):
    """Let a VM go on that is held by that number, if it is."""

    vm: str
    hold: int


class Checkpoint(Message, frozen=True, tag="TakeCheckpoint"):
    """Keep the VM's disk as it is now, as the next version of the image that is called as the VM.

    Its data disks are kept too, and their versions are the answer's `images`; with `disk`, that one alone.

    The memory of one that sleeps is kept beside it, and with `memory` that of others, too.

    The guest runs on, or goes on if it was held; with a `hold` it must have stood still by that number until
    now. Answered by `Performed`, when all is in the store.
    """

    call_id: int
    vm: str
    note: str = ""
    hold: int = 0
    memory: bool = False
    disk: str = ""


class Sample(Message, frozen=True):
    """Ask for the VMs of this node and their counters; answered by `Sampled`.

    With `period_s` a port that notices changes itself answers again and again, until it is asked anew: after
    the first reading at every end of a period from the one before in which a VM came, went, took another
    state or wanted another amount of CPU. While all together want what is within `calm_pct`, it may keep
    amounts of CPU to itself until the asker gets another message. Ports that notice nothing answer once.
    """

    call_id: int
    period_s: float = 0.0
    calm_pct: tuple[float, float] | None = None


class VmSample(msgspec.Struct, frozen=True):
    """Counters of one VM since its QEMU process started on this node (they restart after a migration).

    `run_delay_s` is time its threads were runnable but not running: demand that a saturated host hides.
    `incoming` is a VM still being received: it does not run here yet. `migrating` is one being sent away.
    `wanted_pct` is what the guest wants now, in percent of a core, from a port that knows; below 0 it does
    not, and the counters must tell. `trouble` says why the guest does not come up.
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


class Sampled(Message, frozen=True):
    """`time_s` is when the reading began on the node's monotonic clock, `took_s` later it had the counters.

    In answer to a `Sample` with `period_s` later ones are `partial`: then `vms` are those that differ from
    the reading before, and `gone` those that are no longer there. `others` are VMs that the hypervisor has
    without us, always all of them, by its own names; one that is off is `ready`. Their `memory_used_mib` is
    what they take away from ours. So are the `set_aside_mib` of huge pages.
    """

    call_id: int
    time_s: float
    vms: tuple[VmSample, ...] = ()
    error: str = ""
    partial: bool = False
    gone: tuple[str, ...] = ()
    took_s: float = 0.0
    others: tuple[VmSample, ...] = ()
    set_aside_mib: float = 0.0


class Subscribe(Message, frozen=True):
    """Ask the hypervisor port to send `DomainChanged` to the sender from now on."""


SWITCHED_OFF = "its guest switched itself off"
PANIC = "kernel panic"


class DomainChanged(Message, frozen=True):
    """A VM of this node changed by itself or by a call.

    `change`: started, incoming, arrived (a migration came in and runs), left (migrated away), stopped,
    crashed, paused, resumed, suspended, rebooted, migration-failed, connection-lost, connection-restored
    (the last two with an empty `vm`: the hypervisor itself went away or came back). `detail` says why, where
    that is known: `SWITCHED_OFF` for a guest that stopped by itself. A guest that does not come up is stuck,
    and unstuck when it goes on.
    """

    vm: str
    change: str
    detail: str = ""
    spec: VmSpec | None = None


# --- Registry -----------------------------------------------------------------------------------


class Record(msgspec.Struct, frozen=True):
    """One record. `version` grows by one at each write, `epoch` each time that its lease is taken.

    `holder` has the lease; it is empty when nobody has it, or no longer: the registry alone judges when a
    lease is over, by its own clock.
    """

    key: str
    value: bytes
    version: int
    holder: str = ""
    epoch: int = 0


class RegistryGet(Message, frozen=True):
    """The records whose key starts with `prefix` (a whole key is its own prefix), sorted by key.

    With `keys_only` they come without their values.
    """

    call_id: int
    prefix: str
    keys_only: bool = False


class RegistryPut(Message, frozen=True):
    """Write `value` if the record's version is still `expected_version` (0: it must not exist)."""

    call_id: int
    key: str
    value: bytes
    expected_version: int


class RegistryDelete(Message, frozen=True):
    """Delete if the record's version is still `expected_version`."""

    call_id: int
    key: str
    expected_version: int


class RegistryLease(Message, frozen=True):
    """Take or renew the lease of a record for `ttl_s` (0 releases it); refused while another holds it.

    It lasts `ttl_s` from when this was asked for at least, and may last longer.
    """

    call_id: int
    key: str
    holder: str
    ttl_s: float


class RegistryWatch(Message, frozen=True):
    """Watch the records with these prefixes, instead of those that the sender watched before.

    A registry that cannot watch, such as SQLite, does not answer.
    """

    prefixes: tuple[str, ...]


class RegistryChanged(Reminder, frozen=True):
    """A watch has begun, was interrupted, or has seen a put or a delete. It does not see leases."""


class RegistryReply(Message, frozen=True):
    """`ok` False with the current record (if any) on a conflict; `error` set when the registry failed.

    What failed may have been done all the same, or be done yet: who must know reads again.
    """

    call_id: int
    ok: bool
    records: tuple[Record, ...] = ()
    error: str = ""


# --- Solver -------------------------------------------------------------------------------------


class Warm(Message, frozen=True):
    """A problem may come soon: be ready for it. No answer."""


class Solve(Message, frozen=True):
    """Solve a placement problem; answered by one `Solved` to the sender, at `deadline_s` from now at last.

    Problems wait for one another in the order they came.
    """

    call_id: int
    problem: Problem
    budget: Budget
    deadline_s: float


class Solved(Message, frozen=True):
    """The solution, or why there is none (`kind` is the name of the error class in lucos.errors)."""

    call_id: int
    solution: Solution | None = None
    error: str = ""
    kind: str = ""
