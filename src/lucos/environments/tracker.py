"""The virtual environments tracker (VET): starts and changes VEs, and acts on their VMs.

Any host's tracker can serve any VE. The registry keeps one record per VE, whose name is unique by
compare-and-swap. The tracker asks the hosts where VMs run. One coroutine handles each request.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from msgspec.structs import replace

from lucos.actors import Actor, Message, Reminder, Timer, UnderWay, World, perform
from lucos.common.errors import LucError, Stale
from lucos.environments.addresses.job_networks import AddressVjobs, address_vjobs
from lucos.environments.backups.restore import (
    CheckNewVe,
    CreateVe,
    DiscardVe,
    check_new_ve,
    create_ve,
    discard_ve,
)
from lucos.environments.cargo.checkpoints import discard_cargo, release_checkpoints
from lucos.environments.cargo.messages import DiscardCargo, ReceiveCargo, ReleaseCheckpoints
from lucos.environments.cargo.receiver import receive_cargo
from lucos.environments.cluster_rules.change import apply_rules, plan_rules
from lucos.environments.cluster_rules.followers import catch_up, follow
from lucos.environments.cluster_rules.messages import ApplyRules, CatchUp, FollowRules, PlanRules
from lucos.environments.context import BootHold, TrackerContext
from lucos.environments.drive_relief import DriveRelief
from lucos.environments.handover import (
    ApplyMove,
    BootArrival,
    CheckPorts,
    apply_move,
    boot_arrival,
    check_ports,
)
from lucos.environments.messages import (
    AdoptVm,
    ApplyVe,
    ChangeCd,
    ChangeOwner,
    CheckpointVe,
    DeployFleet,
    EmptyHost,
    Evacuate,
    FinishBootSwaps,
    FinishRename,
    ForgetHost,
    ForUser,
    InterruptFleet,
    ListLosses,
    ManageAside,
    ManageDisk,
    ManageVms,
    MoveVm,
    PlanVe,
    RebootVms,
    ReleaseVm,
    RemoveCheckpoint,
    RenameVe,
    RestoreVe,
    RunVe,
    StoreImages,
    Survey,
    SurveyPart,
    SwitchVe,
    TagDisk,
    TagVe,
    UndoVe,
    WakeVms,
    Withdraw,
)
from lucos.environments.ownership import change_owner, tag_disk, tag_ve
from lucos.environments.records.locks import LocksBeat
from lucos.environments.rename.workflow import finish_rename, rename
from lucos.environments.sleepers import ExpectSleepers, with_wakes
from lucos.environments.waiting.queue import Ticket, Withdrawn
from lucos.environments.workflows.adopt import adopt, release
from lucos.environments.workflows.change import apply, plan
from lucos.environments.workflows.checkpoint import (
    ForgetSnapshot,
    SnapshotVms,
    forget_snapshot,
    make_checkpoint,
    remove_checkpoint,
    snapshot_vms,
)
from lucos.environments.workflows.disks.boot_swap import finish_boot_swaps
from lucos.environments.workflows.disks.cdroms import change_cd
from lucos.environments.workflows.disks.data_disks import manage_disk
from lucos.environments.workflows.disks.expiry import Expiry
from lucos.environments.workflows.disks.trash import manage_trash
from lucos.environments.workflows.evacuate import empty_host, evacuate, forget_host, list_losses
from lucos.environments.workflows.fleets.deploy import deploy
from lucos.environments.workflows.host_return import wake
from lucos.environments.workflows.parts import LayOut, LeaveSpan, RecordSpan, lay_out, leave_span, record_span
from lucos.environments.workflows.power import manage, move, update_images
from lucos.environments.workflows.reboot import reboot
from lucos.environments.workflows.restore import restore
from lucos.environments.workflows.start import run
from lucos.environments.workflows.suspend_resume import switch
from lucos.environments.workflows.undo import undo_command
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, Watch
from lucos.resources.host.conditions import FreeSpace
from lucos.volumes.messages import TendVolumes
from lucos.volumes.settings import VolumeSettings

Conversation = Callable[[TrackerContext, Any], Coroutine[Any, Any, Any]]
# The handler of each request. Its result, or the `LucError` that it raises, becomes the answer.
_CONVERSATIONS: dict[type[Message], Conversation] = {
    AdoptVm: adopt,
    ApplyMove: apply_move,
    ApplyRules: apply_rules,
    ApplyVe: apply,
    BootArrival: boot_arrival,
    ChangeCd: change_cd,
    CheckPorts: check_ports,
    CheckNewVe: check_new_ve,
    CheckpointVe: make_checkpoint,
    CatchUp: catch_up,
    CreateVe: create_ve,
    DiscardCargo: discard_cargo,
    DiscardVe: discard_ve,
    DeployFleet: deploy,
    EmptyHost: empty_host,
    Evacuate: evacuate,
    FinishBootSwaps: finish_boot_swaps,
    FinishRename: finish_rename,
    FollowRules: follow,
    ForgetHost: forget_host,
    ChangeOwner: change_owner,
    LayOut: lay_out,
    LeaveSpan: leave_span,
    ListLosses: list_losses,
    ManageAside: manage_trash,
    ManageDisk: manage_disk,
    ManageVms: manage,
    MoveVm: move,
    PlanRules: plan_rules,
    PlanVe: plan,
    RebootVms: reboot,
    ReceiveCargo: receive_cargo,
    RecordSpan: record_span,
    ReleaseCheckpoints: release_checkpoints,
    ReleaseVm: release,
    RemoveCheckpoint: remove_checkpoint,
    RenameVe: rename,
    RestoreVe: restore,
    RunVe: run,
    SnapshotVms: snapshot_vms,
    ForgetSnapshot: forget_snapshot,
    StoreImages: update_images,
    SwitchVe: switch,
    TagDisk: tag_disk,
    TagVe: tag_ve,
    UndoVe: undo_command,
    WakeVms: wake,
}
UNDER_WAY_S = 10.0


class _StillAtWork(Reminder, frozen=True):
    """Timer: tell `asker` that its request with this call id is under way."""

    asker: str
    number: int


def _ticket_for(asked: ForUser) -> Ticket:
    ticket = partial(Ticket, automatic=asked.automatic, urgent=False)
    match asked.request:
        case ManageVms(verb=verb, target=target):
            return ticket(switches=[target], urgent=verb in ("kill", "remove"))
        case SwitchVe(ve=ve, restart=vms):
            return ticket(switches=vms or [ve])
        case RestoreVe(ve=ve):
            return ticket(switches=[ve])
        case _:
            return ticket(switches=())


class Environments(Actor):
    def __init__(
        self, world: World, volumes: VolumeSettings | None = None, boot_hold: BootHold | None = None
    ) -> None:
        super().__init__(world)
        self._ctx = TrackerContext(world, boot_hold)
        self._expiry = Expiry(self._ctx, volumes or VolumeSettings())
        self._relief = DriveRelief(self._ctx)
        self._at_work: dict[_StillAtWork, Timer] = {}
        self._tickets: dict[int, Ticket] = {}  # by call id
        world.send(MEMBERSHIP, Watch())

    def receive(self, message: Message, sender: str) -> None:
        if self._ctx.calls.settle(message):
            return
        match message:
            case MembersChanged():
                self._ctx.members_changed(message)
            case ExpectSleepers(expected=expected):
                self._ctx.expects_sleepers = expected
            case LocksBeat():
                self._ctx.locks.beat()
            case _StillAtWork() if message in self._at_work:
                self.world.send(message.asker, UnderWay(message.number))
                self._at_work[message] = self.world.after(UNDER_WAY_S, message)
            case InterruptFleet(ve=ve):
                self._ctx.deploying.discard(ve)
            case TendVolumes(full=full, spared=spared):
                perform(self._expiry.tend(full, spared))
            case FreeSpace(lack_mib=lack_mib):
                perform(self._relief.free_space(lack_mib))
            case Survey():
                perform(self._survey(message, sender))
            case AddressVjobs():
                perform(address_vjobs(self._ctx, message, sender))
            case SurveyPart():
                perform(self._survey_part(message, sender))
            case ForUser():
                perform(self._answer_user(message, message.request, sender))
            case Withdraw(number=number) if number in self._tickets:
                self._tickets[number].withdraw()
            case _ if type(message) in _CONVERSATIONS:
                perform(self._answer(self._ctx, message, sender))
            case _:
                pass

    async def _survey(self, request: Survey, sender: str) -> None:
        survey = await self._ctx.poll(request.ve, quick=request.quick, records=request.records)
        self.world.send(sender, replace(survey, call_id=request.call_id))

    async def _survey_part(self, request: SurveyPart, sender: str) -> None:
        self.world.send(sender, await self._ctx.surveyor.part(request))

    async def _answer_user(self, asked: ForUser, request: Any, sender: str) -> None:
        ticket = self._tickets[request.call_id] = _ticket_for(asked)
        ctx = self._ctx.for_user(asked.user, ticket, confined=asked.confined, owner=asked.owner)
        await self._answer(ctx, request, sender)
        self._tickets.pop(request.call_id, None)

    async def _answer(self, ctx: TrackerContext, request: Any, sender: str) -> None:
        answer = request.reply_type()
        at_work = _StillAtWork(sender, request.call_id)
        self._at_work[at_work] = self.world.after(UNDER_WAY_S, at_work)
        try:
            attempt = partial(ctx.in_turn, partial(_CONVERSATIONS[type(request)], ctx, request))
            done = answer(request.call_id, await with_wakes(ctx.world, ctx.calls, attempt))
        except LucError as error:
            # Only this host's API gets these two causes.
            kind = error.cause if isinstance(error, Stale | Withdrawn) else error.kind
            done = answer(request.call_id, error=error.message, kind=kind, hint=error.hint)
        if timer := self._at_work.pop(at_work, None):
            timer.cancel()
        self.world.send(sender, done)
