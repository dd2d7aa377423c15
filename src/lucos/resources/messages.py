"""Messages of the resources tracker: to the host actor, and between it and the scheduler."""

from __future__ import annotations

from enum import StrEnum

import msgspec
from msgspec import UNSET, UnsetType

from lucos.actors import Answer, Ask, Message, Reminder
from lucos.actors.attribution import By
from lucos.actors.crossing import Arrival
from lucos.actors.disks import Attachment, ScrubStatus
from lucos.actors.ports import Performed
from lucos.common.errors import ErrorKind
from lucos.model import AnyAction, Boot, Instance, Node, Resources, Resume, VmSpec
from lucos.model.caveats import Caveat
from lucos.model.energy import PowerDraw
from lucos.model.rules.terms import Terms
from lucos.model.vm.pools import PoolRow
from lucos.model.vm.redundancy import Redundancy

HOST = "host"
SCHEDULER = "scheduler"
VOLUME_MANAGER = "volumes"
ENVIRONMENTS = "environments"
RULES = "rules"
HANDOVER = "handover"


# --- the host actor: everything that touches this host's VMs goes through it -----------------------


class Execute(Ask["Executed"], frozen=True):
    """Run `action` on the receiving host.

    `cause` appears in events. `partition` is the requesting scheduler partition, "" for users and the
    environments tracker. A VM suspended with `rest` stays suspended until it is resumed; without, a long
    suspension is a violation. `image` is as in `Perform`. `overbook` admits a VM although CPU is short,
    unless a rule forbids that. `returns` marks a VM that continues on its host after that host was down.
    `shutdown_s` overrides the VM's shutdown timeout.
    `controller`: `by` names a controller, such as power saving.
    """

    action: AnyAction
    cause: str
    spec: VmSpec | None = None
    partition: str = ""
    force: bool = False
    rest: bool = False
    image: str = ""
    overbook: bool = False
    returns: bool = False
    shutdown_s: float = 0.0
    by: By = UNSET
    arrival: Arrival | UnsetType = UNSET
    controller: bool | UnsetType = UNSET

    @property
    def automatic(self) -> bool:
        """Whether no user asked for the action."""
        return bool(self.controller or not self.by)

    @property
    def brings(self) -> bool:
        """Whether the VM is new to the host."""
        return isinstance(self.action, Boot) or (isinstance(self.action, Resume) and bool(self.image))


Cause = ErrorKind | UnsetType


class Executed(Performed, frozen=True):
    """The host actor's answer to `Execute`, and to the port's messages that it forwards (`orders.Order`).

    `cause` is why a VM was refused its ownership record or its volumes.
    `moved_to` is the host to which the VM had migrated before the order could begin.
    """

    cause: Cause = UNSET
    moved_to: str | UnsetType = UNSET

    @property
    def lacks_registry(self) -> bool:
        """Whether the host refused because it cannot use the registry."""
        return self.cause is ErrorKind.REGISTRY_FAILED

    @property
    def gone(self) -> bool:
        """For the answer to a kill: whether the VM is known not to be on the host."""
        return self.ok or self.kind == ErrorKind.UNKNOWN_OBJECT


class Reserve(Ask["Reserved"], frozen=True):
    """The source of a migration asks the destination to admit the VM.

    The reservation lasts `lease_s`, or until the VM arrives or `Unreserve`. `overbook` is as in `Execute`.
    `disk_mib` is what the migration copies to the default pool, and `pool_mib` to the other pools.
    """

    spec: VmSpec
    demand: Resources
    source: str
    partition: str
    lease_s: float
    overbook: bool = False
    disk_mib: int | UnsetType = UNSET
    pool_mib: dict[str, int] | UnsetType = UNSET


class Reserved(Answer, frozen=True):
    ok: bool
    error: str = ""
    migration_address: str = ""
    post_copy: bool = False
    # Only hosts of 0.4.0 read the next three.
    prolongs: bool = False  # the host knows `Prolong`
    tracks: bool = False  # the host keeps the records of volumes
    keeps_rules: bool | UnsetType = UNSET  # the host enforces the cluster rules
    numa_nodes: tuple[int, ...] | UnsetType = UNSET  # for the VM's memory


class Prolong(Message, frozen=True):
    """The migration makes progress: keep the reservation for `lease_s` more."""

    vm: str
    lease_s: float


class ReservationLapsed(Message, frozen=True):
    """The answer to a `Prolong` that came too late, or to an agent that has restarted."""

    vm: str


class Unreserve(Message, frozen=True):
    """The migration ended without the VM arriving."""

    vm: str


class CheckClaim(Message, frozen=True):
    """The sender has changed the ownership record of a VM of this host."""

    vm: str


class EndVm(Message, frozen=True):
    """From the volume manager: kill a VM whose disk is in the trash."""

    vm: str


class CheckBoots(Message, frozen=True):
    """The sender waits for these guests, which the host reports as `booting`."""

    vms: tuple[str, ...]


class AskTurn(Ask["Turn"], frozen=True):
    """Request boot slots; answered by `Turn` as soon as the host may start more guests."""


class Turn(Answer, frozen=True):
    count: int


class TakeSnapshot(Ask["Snapshot"], frozen=True):
    """Ask the host actor for its host's state."""


class VmView(msgspec.Struct, frozen=True):
    """A VM in listings. `VmSample` describes `trouble` and `cause`, `VmRow` `no_heartbeat` and `at_risk`.

    `parked`: a plan suspended the VM, and this plan or the next must resume it. `frozen`: the host may not
    run the VM now, since another host may have taken it over. `doing`: the action under way, if any.
    `replicas`: the hosts that have a replica of one of its disks in sync. `automatic`: no user asked for its
    migration.
    """

    instance: Instance
    cpu_used_pct: float
    workload: str
    migrating_to: str = ""
    parked: bool = False
    frozen: bool = False
    trouble: str = ""
    doing: str = ""
    no_heartbeat: str = ""
    at_risk: str = ""
    replicas: tuple[str, ...] = ()
    cause: Cause = UNSET
    automatic: bool | UnsetType = UNSET
    caveat: Caveat | UnsetType = UNSET

    @property
    def disk_failed(self) -> bool:
        """Whether the VM is paused because its disk failed."""
        return bool(self.trouble) and self.cause is ErrorKind.DISK_FAILED


class Snapshot(Answer, frozen=True):
    """The state of a host. `reserved` is the capacity reserved for the `incoming` VMs.

    `busy` counts actions in flight and reservations. `violation` says what is wrong, and `partition` names
    the scheduler partition whose plan runs here; both may be "". `others` is the unmanaged load, already
    subtracted from the host's capacity. It includes the `strangers`: the hypervisor's other VMs. `starting`
    has the VMs whose start is pending. `booting` has the started VMs whose guests have not answered yet.
    `recovers` is set for a while after a host restart. `crossing_in`: the `incoming` VMs of other cells.
    """

    node: Node
    vms: tuple[VmView, ...]
    reserved: Resources
    busy: int
    violation: str
    partition: str = ""
    incoming: tuple[str, ...] = ()
    others: Resources = Resources()
    strangers: tuple[Instance, ...] = ()
    starting: tuple[str, ...] = ()
    tracks: bool = False  # as in `Reserved`
    booting: tuple[str, ...] | UnsetType = UNSET
    recovers: bool | UnsetType = UNSET
    redundancy: Redundancy | UnsetType = UNSET
    crossing_in: tuple[str, ...] | UnsetType = UNSET
    power: PowerDraw | UnsetType = UNSET

    @property
    def instances(self) -> tuple[Instance, ...]:
        return tuple(view.instance for view in self.vms)


class SetDraining(Ask[Executed], frozen=True):
    """Set whether all VMs must leave the host.

    With `closing`, the mark ends with the agent, and the sender moves the VMs itself.
    """

    draining: bool
    closing: bool = False
    by: By = UNSET


class StepAside(Ask["SteppedAside"], frozen=True):
    """The agent is about to stop, and its VMs run on without it."""


class SteppedAside(Answer, frozen=True):
    """Other hosts will restart this host's `leased` VMs if it has no agent for `lasts_s`.

    `error` says why that time is shorter than configured.
    """

    leased: int
    lasts_s: float
    error: str = ""


class SiteFull(Reminder, frozen=True):
    """From the scheduler to `HANDOVER`: it keeps failing to resolve this host's violation."""


# --- from the host actor to the volume manager of its host -------------------------------------------


class Purpose(StrEnum):
    """Why volumes are prepared.

    `OPEN`: the VM starts or gets data disks. `RESUME`: it resumes. `EXPECT`: it migrates here.
    """

    OPEN = "open"
    RESUME = "resume"
    EXPECT = "expect"


class PrepareVolumes(Ask["VolumesPrepared"], frozen=True):
    """Write the records of a VM's volumes, or `only` some, before an action.

    `image` is as in `Perform`, and `source` the host that the VM moves from. `VolumesDone` must follow.
    """

    purpose: Purpose
    spec: VmSpec
    image: str = ""
    only: tuple[str, ...] = ()
    source: str = ""
    memory: str = ""
    """A memory volume to open too. If it is the `only` volume, it is new."""

    @property
    def action(self) -> str:
        """The name for `VolumesDone`. The VM may have other actions while its memory is copied."""
        return self.memory if self.memory in self.only else self.spec.id


class VolumesPrepared(Answer, frozen=True):
    volumes: dict[str, Attachment] = {}
    error: str = ""
    kind: ErrorKind = ErrorKind.NONE


class VolumesChanged(Message, frozen=True):
    """The spec of a VM on this host has changed, or any of the `records` may have.

    `committed` names the volumes whose running disks the store has just got.
    """

    records: bool = False
    committed: tuple[str, ...] = ()


class VolumesDone(Message, frozen=True):
    """The action on `vm` ("": on all VMs) has ended. If it has `failed`, its guest has not run."""

    vm: str
    failed: bool = False


class DriveMeasured(Message, frozen=True):
    """From the volume manager: `Instance.disk_mib` of each VM whose disks this host has taken over.

    `room_mib`: the drive's free space once these disks are fully copied; None if unknown.
    `replica_mib`: by VM and replica host, the amount that is in sync.
    `at_risk`: by VM, why its replication is degraded, as in `LocalDisk`. `caveats` has the codes.
    `scrubs`: by volume.
    `stopped_at_risk`: the same by volume, for disks without a VM.
    `pool_mib`: by VM, its `Instance.pool_mib`.
    `unfetched_mib`: by pool, the data that migrated VMs have yet to fetch from their former hosts.
    `failing_over`: by VM, the failure of a pool after which it can restart from its replicas.
    """

    disk_mib: dict[str, int]
    room_mib: int | None = None
    replica_mib: dict[str, dict[str, int]] = {}
    at_risk: dict[str, str] = {}
    stopped_at_risk: dict[str, str] = {}
    pool_mib: dict[str, dict[str, int]] = {}
    failing_over: dict[str, str] = {}
    unfetched_mib: dict[str, int] = {}
    caveats: dict[str, Caveat] = {}
    scrubs: dict[str, ScrubStatus] = {}


class PoolsMeasured(Message, frozen=True):
    """To the host actor: the state of its host's pools."""

    pools: tuple[PoolRow, ...]


# --- between the host actor and the watcher of the cluster rules -------------------------------------


class ReadRules(Ask["RulesRead"], frozen=True):
    """Check whether the cluster rules have changed; answered by `RulesRead`, after any `NewTerms`."""


class RulesRead(Answer, frozen=True):
    """The answer to `ReadRules`. With an `error` from the registry, the host keeps its previous rules."""

    error: str = ""


class TellTerms(Reminder, frozen=True):
    """A starting host actor requests its part of the cluster rules; answered by `NewTerms` once known."""


class NewTerms(Reminder, frozen=True):
    terms: Terms


# --- from the host actor to the scheduler of its host ----------------------------------------------


class Violation(Message, frozen=True):
    """The host is in violation (sent at each monitoring period while it lasts).

    `measured` says that it rests on measured loads, which take a while to settle after a migration.
    """

    reason: str
    since_s: float
    measured: bool = True
    draining: bool = False


class Relief(Message, frozen=True):
    """The violation is over."""


class Rising(Message, frozen=True):
    """The load of a host with rules has just gone above its capacity: a solver may soon be needed."""


class InFlight(Message, frozen=True):
    """How many actions and reservations are in flight for each partition ("" for none)."""

    counts: dict[str, int]


class Underload(Message, frozen=True):
    """The host is a candidate for emptying: its load is low and its VMs might fit elsewhere.

    Sent at each monitoring period while it lasts, and never while there is a violation.
    """

    reason: str


# --- from the scheduler to the host actor of its host -------------------------------------------------


class RemindMe(Message, frozen=True):
    """The host need not repeat an unchanged `Violation` for `after_s`."""

    after_s: float


class Granted(Message, frozen=True):
    """The scheduler partition whose plan runs here, or "". Actions of any other partition are refused."""

    partition: str


class LansChanged(Reminder, frozen=True):
    """This host now offers these LANs to VMs."""

    lans: tuple[str, ...]
