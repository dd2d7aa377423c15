"""Requests to the environments tracker, and its answers."""

from __future__ import annotations

from math import inf

import msgspec
from msgspec import UNSET

from lucos.actors import Answer, Ask, Fallible, Message, Reminder
from lucos.actors.attribution import By
from lucos.model import DataDisk, Node, Outcome, Plan, VirtualEnvironment
from lucos.model.ve.fleet import Fleet
from lucos.model.ve.proposal import Proposal
from lucos.model.ve.rename import NameChange
from lucos.model.ve.span import Home
from lucos.overlay.members import Member
from lucos.resources.messages import ENVIRONMENTS as ENVIRONMENTS
from lucos.resources.messages import Snapshot


class ForUser(Reminder, frozen=True):
    """One of the requests below, which a user of this host asks for. No other host can send it.

    A `confined` user reaches only the VEs of `owner`, which is the user by default. An `automatic` request
    comes from a schedule or a controller, and waits behind those of users.
    """

    user: str
    request: Message
    confined: bool = False
    owner: str = ""
    automatic: bool = False


class Withdraw(Reminder, frozen=True):
    """The `ForUser` request with this call id must not wait. If it does, it fails with the kind `BUSY`."""

    number: int


class ChangeOwner(Reminder, Ask["Managed"], frozen=True):
    """Change the owner of data disks, and of a VE if one is named."""

    owner: str
    ve: str
    disks: tuple[str, ...]


class RunVe(Ask["Managed"], frozen=True):
    """Place and boot all VMs of a new VE, or none."""

    ve: VirtualEnvironment


class DeployFleet(Ask["Managed"], frozen=True):
    """Start as many VMs of a new VE as possible, and wait for their guests."""

    fleet: Fleet


class InterruptFleet(Message, frozen=True):
    """Start no more VMs of a fleet that the receiver deploys."""

    ve: str


class ManageVms(Ask["Managed"], frozen=True):
    """pause, unpause, shutdown, kill or remove a VM or all VMs of a VE.

    VMs that are shut down or killed keep their records and disks. Removal moves the disks to the trash. With
    `keep` the disks become images; all VMs must then be off already. `shutdown_s` overrides the VMs' shutdown
    timeouts. The verb finish completes a stop: it shuts down the running VMs, and kills the others. The verb
    note-off records that a guest has powered off, unless its VM runs again. With `store`, a stop waits until
    the disks are uploaded. With `tags`, the target must be a VE with these tags.
    """

    verb: str
    target: str
    keep: bool = False
    shutdown_s: float = 0.0
    store: bool = False
    tags: tuple[str, ...] = ()


class StoreImages(Ask["Managed"], frozen=True):
    """Update each of the `images` that is the disk of a stopped VM."""

    images: tuple[str, ...]


class MoveVm(Ask["Managed"], frozen=True):
    """Migrate one VM to a named host."""

    vm: str
    node: str
    force: bool = False


class MigrateToSite(Ask["Managed"], frozen=True):
    """To `HANDOVER` on a VM's host: migrate the VM to another autonomous site.

    An empty `host` lets that site choose. `home` is set for an overflow and its return.
    `along` has all VMs that the same command moves.
    The other fields are as in `Execute`.
    """

    vm: str
    site: str
    cause: str
    host: str = ""
    overbook: bool = False
    by: By = UNSET
    home: Home | None = None
    along: tuple[str, ...] = ()


class AdoptVm(Ask["Managed"], frozen=True):
    """Make a VE of the unmanaged libvirt VM `vm`.

    `node` names its host ("": search all hosts). `ve` names the VE ("": the VM's name).
    """

    vm: str
    ve: str = ""
    node: str = ""


class ReleaseVm(Ask["Managed"], frozen=True):
    """Return an adopted VM to libvirt without stopping it."""

    vm: str


class SwitchVe(Ask["Managed"], frozen=True):
    """Suspend, resume or start a VE (`event`). Without an event, bring it to the goal in its record.

    VMs in `restart` are booted if they run nowhere. VMs in `gone` may be absent. VMs in `lost` ran on a
    dead host. With the event start, they may continue from the store's copy.
    """

    ve: str
    event: str = ""
    restart: tuple[str, ...] = ()
    gone: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()


class CheckpointVe(Ask["Managed"], frozen=True):
    """Checkpoint all VMs of a VE at one instant, or none.

    `memory` saves their memory too. A checkpoint with a `note` stays until a user removes it. The hosts
    normally supply the timestamp. If the Unix time `time_s` is given, no VM needs to be running.
    With `seal`, replicated disks are sealed on their hosts instead of uploaded.
    With `boot_disks`, it saves only the boot disks of these VMs.
    """

    ve: str
    note: str = ""
    memory: bool = False
    time_s: float = 0.0
    seal: bool = False
    group: str = ""
    boot_disks: tuple[str, ...] | None = None


class RemoveCheckpoint(Ask["Managed"], frozen=True):
    """Delete a checkpoint, and the disk versions that only it needs. With `boot_disks`, only these go."""

    ve: str
    number: int
    boot_disks: tuple[str, ...] = ()


class RestoreVe(Ask["Managed"], frozen=True):
    """Stop a VE if it exists, and start it from a checkpoint (0: the newest).

    `finish_only` does nothing unless the restore of that checkpoint has begun and not ended.
    Guests get `shutdown_s` to shut down before their power is cut. `force` accepts damaged data.
    """

    ve: str
    number: int = 0
    finish_only: bool = False
    shutdown_s: float = 0.0
    force: bool = False


class Evacuate(Ask["Managed"], frozen=True):
    """The receiving host shuts down: move its VMs away where that is possible, suspend the others.

    No move begins later than `move_s` from now. Answered by `Managed`, with an outcome for each VM that was
    running or paused. A repeated request finishes the rest.
    """

    move_s: float = inf


class WakeVms(Ask["Managed"], frozen=True):
    """Continue the VMs that went down with the receiving host, or end them if their VE has ended."""

    ve: str
    vms: tuple[str, ...]


class ChangeCd(Ask["Managed"], frozen=True):
    """Put an `image` into CD drive 1 or 2 of a VM, "" for none."""

    vm: str
    image: str
    drive: int


class ManageDisk(Ask["Managed"], frozen=True):
    """create, attach, detach, resize, snapshot, revert or rm a data disk, or forget its seal `version`.

    `disk` gives the name and the wanted size. `from_store` attaches the store's copy, even if a dead host had
    newer data. A new disk gets the `tags`. `store` uploads a snapshot. `force` reverts to a damaged one.
    """

    verb: str
    disk: DataDisk
    vm: str = ""
    version: int | str = 0
    note: str = ""
    from_store: bool = False
    tags: tuple[str, ...] = ()
    store: bool = False
    force: bool = False


class TagVe(Ask["Managed"], frozen=True):
    """Add and remove tags of a VE."""

    ve: str
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


class TagDisk(Ask["Managed"], frozen=True):
    """Add and remove tags of a data disk."""

    disk: str
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


class ManageAside(Ask["Managed"], frozen=True):
    """recover or rm the volume `id`, or purge the whole trash.

    The volume is recovered as the new data `disk`, or by default under its former name. With `restart`, a VM
    that uses the volume of that name is shut down and restarted.
    """

    verb: str
    id: str = ""
    disk: str = ""
    restart: bool = False


class RenameVe(Reminder, Ask["Managed"], frozen=True):
    """Rename a VE or a VM. Running VMs need `restart`. `time_s` is Unix time."""

    names: NameChange
    restart: bool
    time_s: float
    dry_run: bool = False


class FinishRename(Reminder, Ask["Managed"], frozen=True):
    """Continue the interrupted rename of the VE with this old name."""

    ve: str


class FinishBootSwaps(Reminder, Ask["Managed"], frozen=True):
    """Continue an interrupted replacement of boot disks."""

    ve: str


class UndoVe(Ask["Managed"], frozen=True):
    """Take back the last removal or restore of a VE or of its VMs."""

    ve: str


class EmptyHost(Ask["Managed"], frozen=True):
    """Wait until a host has handed over the disks that none of its VMs uses.

    Each disk that must stay gets an outcome. Without `evacuate`, a second copy is enough, and the trash
    needs none. If the host `stays` in the cluster, that is also enough for a disk that no other host takes.
    """

    node: str
    evacuate: bool = False
    stays: bool = False


class ForgetHost(Ask["Managed"], frozen=True):
    """Take a host that was removed out of the records of volumes and VMs."""

    node: str


class ListLosses(Ask["Managed"], frozen=True):
    """What would be lost with a host; answered by `Managed`, with a `note` for each volume."""

    node: str


class PlanVe(Ask["Planned"], frozen=True, omit_defaults=True):
    """Plan the changes that make `ve` match its file (None: end all violations).

    With `keep_stopped`, stopped VMs do not start. The VMs in `reimage` get new boot disks.
    """

    ve: VirtualEnvironment | None
    keep_stopped: bool = False
    reimage: tuple[str, ...] = ()


class Planned(Fallible, frozen=True):
    """The proposal, or `error` (with `kind` and `hint`) when there is none."""

    proposal: Proposal | None = None


class ApplyVe(Ask["Managed"], frozen=True):
    """Apply exactly this plan to `ve`, if it is still valid.

    The VE's record must have the `revision`, if one is given. The other fields are as in `PlanVe`.
    """

    ve: VirtualEnvironment
    plan: Plan
    revision: str = ""
    keep_stopped: bool = False
    reimage: tuple[str, ...] = ()


class RebootVms(Reminder, Ask["Managed"], frozen=True):
    """Shut VMs down, and boot them with their pending changes.

    `no_place` begins the error if no host could start them. They then keep running.
    """

    ve: str
    vms: tuple[str, ...]
    no_place: str = ""


class Managed(Fallible, frozen=True):
    """`error` (with `kind` and `hint`) when nothing was done or all was undone; else an outcome per VM."""

    outcomes: tuple[Outcome, ...] = ()


class Survey(Ask["Surveyed"], frozen=True):
    """Ask for the state of the whole cluster, as its live hosts report it."""

    ve: str = ""  # a partial survey with this VE is enough
    quick: bool = False  # hosts that do not answer at once count as silent
    records: bool = True  # False: the registry has no quorum, so ask only the hosts


class SurveyPart(Ask["PartSurveyed"], frozen=True):
    """Collect snapshots of the hosts between the receiver and the host `until` on the ring.

    Answered by `PartSurveyed`, within `within_s`.
    """

    until: str
    within_s: float


class HostTold(msgspec.Struct, frozen=True, array_like=True):
    """A host's compressed `Snapshot`."""

    member: Member
    snapshot: bytes


class PartSurveyed(Answer, frozen=True):
    """The snapshots (`told`), the `silent` hosts and the `departed` hosts of one part of the ring.

    `gaps` has the ranges that could not be surveyed, as the host before each -> the host after it.
    """

    told: tuple[HostTold, ...]
    silent: tuple[Member, ...]
    departed: tuple[Member, ...]
    gaps: dict[str, str]


class Surveyed(Answer, frozen=True):
    """Snapshots of the hosts that answered, the names of the `silent` ones, and the VEs in the registry.

    `coming`: VMs about to start, with their hosts, which may not report them yet.
    `away`: VMs on hosts whose agents were stopped, with host and last state.
    `dropped`: by host, stale copies of VMs that other hosts have taken over.
    `lost`: hosts declared dead, on which VMs may still run. `members`: the membership records.
    `partial`: the survey covers only some hosts, but all VMs of one VE.
    `wished`: VMs that are to be placed, with the sites that their rule `near` asks for.
    `asleep`: the hosts that power saving can wake, with those that are `waking`; empty if `partial`.
    `off`: all hosts that were switched off, also by an administrator.
    """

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
    wished: dict[str, str] = {}
    asleep: dict[str, Node] = {}
    waking: tuple[str, ...] = ()
    off: tuple[str, ...] = ()

    @property
    def hosts(self) -> set[str]:
        """All hosts that can have disks, reachable or not, unless the survey is `partial`."""
        known = {*self.snapshots, *self.silent, *self.lost, *(node for node, _ in self.away.values())}
        return known - {member.node for member in self.members if member.witness}


class LookAgain(Message, frozen=True):
    """To `PORTS` of each host: published ports have changed."""
