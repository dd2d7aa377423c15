"""Requests to the environments tracker, and its answers."""

from __future__ import annotations

import msgspec

from lucos.actors import Message
from lucos.model import DataDisk, Outcome, Plan, VirtualEnvironment
from lucos.model.fleet import Fleet
from lucos.model.proposal import Proposal
from lucos.overlay.members import Member
from lucos.resources.messages import Snapshot

ENVIRONMENTS = "environments"


class RunVe(Message, frozen=True):
    """Place and boot all VMs of a new VE, or none; answered by `Managed`."""

    call_id: int
    ve: VirtualEnvironment


class DeployFleet(Message, frozen=True):
    """Start as many VMs of a new VE as can be, and wait for their guests; answered by `Managed`."""

    call_id: int
    fleet: Fleet


class InterruptFleet(Message, frozen=True):
    """Start no more VMs of a fleet that the receiver deploys."""

    ve: str


class ManageVms(Message, frozen=True):
    """pause, unpause, shutdown, kill or remove a VM or all VMs of a VE; answered by `Managed`.

    VMs that are shut down or killed stay on record, with their disks. What is removed is forgotten, and its
    disks are deleted, or with `keep` images: then all must be off already.
    """

    call_id: int
    verb: str
    target: str
    keep: bool = False


class MoveVm(Message, frozen=True):
    """Migrate one VM to a named node; answered by `Managed`."""

    call_id: int
    vm: str
    node: str
    force: bool = False


class AdoptVm(Message, frozen=True):
    """Make a VE of a VM that a hypervisor has without us, called `vm` there; answered by `Managed`.

    `node` says on which host, "" on whichever has it; `ve` names the VE, "" as the VM.
    """

    call_id: int
    vm: str
    ve: str = ""
    node: str = ""


class ReleaseVm(Message, frozen=True):
    """Leave a VM that was adopted to its hypervisor again, as it runs; answered by `Managed`."""

    call_id: int
    vm: str


class SwitchVe(Message, frozen=True):
    """Suspend, resume or start a VE (`event`). Without an event, bring it to the goal in its record.

    VMs that run nowhere are booted if they are named in `restart`; those in `gone` are not missed. The disks
    of those in `lost` were on a host that is gone: they go on with what the store has. Answered by `Managed`.
    """

    call_id: int
    ve: str
    event: str = ""
    restart: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()


class CheckpointVe(Message, frozen=True):
    """Keep all VMs of a VE as they are at one instant, or none; answered by `Managed`.

    With `memory` that is kept too. What has a note stays until somebody removes it.
    """

    call_id: int
    ve: str
    note: str = ""
    memory: bool = False


class RemoveCheckpoint(Message, frozen=True):
    """Forget a checkpoint of a VE, and what only that needs; answered by `Managed`."""

    call_id: int
    ve: str
    number: int


class RestoreVe(Message, frozen=True):
    """End a VE, if it is there, and start it from a checkpoint (0: the newest).

    Answered by `Managed`.
    """

    call_id: int
    ve: str
    number: int = 0


class Evacuate(Message, frozen=True):
    """The receiving host shuts down: move its VMs away where that is possible, suspend the others.

    No move begins later than `move_s` from now. Answered by `Managed`, with an outcome for each VM that was
    awake. Asked again, it does what is left to do.
    """

    call_id: int
    move_s: float


class WakeVms(Message, frozen=True):
    """Continue the VMs that went down with the receiving host, or end them if their VE has ended.

    Answered by `Managed`.
    """

    call_id: int
    ve: str
    vms: tuple[str, ...]


class ChangeCd(Message, frozen=True):
    """Put an `image` into CD drive 1 or 2 of a VM, "" for none; answered by `Managed`."""

    call_id: int
    vm: str
    image: str
    drive: int


class ManageDisk(Message, frozen=True):
    """create, attach, detach, resize, snapshot, revert or rm a data disk; answered by `Managed`.

    `disk` says which, and how large it is to be. With `from_store` it is attached as the store has it,
    though a host that is gone had newer data.
    """

    call_id: int
    verb: str
    disk: DataDisk
    vm: str = ""
    version: int = 0
    note: str = ""
    from_store: bool = False


class PlanVe(Message, frozen=True):
    """What would it take to have `ve` as described (None: to end all violations)? Answered by `Planned`."""

    call_id: int
    ve: VirtualEnvironment | None


class Planned(Message, frozen=True):
    """The proposal, or `error` (with `kind` and `hint`) when there is none."""

    call_id: int
    proposal: Proposal | None = None
    error: str = ""
    kind: str = ""
    hint: str = ""


class ApplyVe(Message, frozen=True):
    """Make `ve` as described by exactly this plan, if it still holds; answered by `Managed`."""

    call_id: int
    ve: VirtualEnvironment
    plan: Plan


class Managed(Message, frozen=True):
    """`error` (with `kind` and `hint`) when nothing was done or all was undone; else an outcome per VM."""

    call_id: int
    outcomes: tuple[Outcome, ...] = ()
    error: str = ""
    kind: str = ""
    hint: str = ""


class Survey(Message, frozen=True):
    """Ask for the whole LUC as its live nodes tell it; answered by `Surveyed`."""

    call_id: int
    ve: str = ""  # a partial survey with this VE is enough


class SurveyPart(Message, frozen=True):
    """Ask the hosts that follow the receiver on the ring, before the host `until`, how they are.

    Answered by `PartSurveyed`, within `within_s`.
    """

    call_id: int
    until: str
    within_s: float


class HostTold(msgspec.Struct, frozen=True, array_like=True):
    """A host's compressed `Snapshot`."""

    member: Member
    snapshot: bytes


class PartSurveyed(Message, frozen=True):
    """What the hosts of a part of the ring said, which gave no answer there, and which are dead or have left.

    Nobody could ask for the `gaps`, each after one host and before another.
    """

    call_id: int
    told: tuple[HostTold, ...]
    silent: tuple[Member, ...]
    departed: tuple[Member, ...]
    gaps: dict[str, str]


class Surveyed(Message, frozen=True):
    """Snapshots of the hosts that answered, the names of the `silent` ones, and the VEs in the registry.

    `coming`: VMs about to start, with their hosts, which may not report them yet.
    `away`: VMs on hosts whose agents were stopped, with host and last state.
    `dropped`: by host, stale copies of VMs that other hosts have taken over.
    `lost`: hosts declared dead, on which VMs may still run. `members`: the membership records.
    `partial`: the survey covers only some hosts, but all VMs of one VE.
    """

    call_id: int
    snapshots: dict[str, Snapshot]
    silent: tuple[str, ...]
    ves: tuple[VirtualEnvironment, ...]
    error: str = ""
    coming: dict[str, str] = {}
    away: dict[str, tuple[str, str]] = {}
    dropped: dict[str, frozenset[str]] = {}
    lost: tuple[str, ...] = ()
    members: tuple[Member, ...] = ()
    partial: bool = False


class LookAgain(Message, frozen=True):
    """To `PORTS` of each host: published ports have changed."""
