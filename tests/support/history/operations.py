"""How each operation is drawn, and what it does to the model."""

from __future__ import annotations

from functools import partial
from unittest.mock import ANY

import msgspec

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.common.errors import LucError
from lucos.environments.name_lookup import ve_of
from lucos.environments.vefile.reader import parse_ve
from lucos.model.ve.backup import Schedule
from lucos.model.ve.edits import DiskEdit, Edits, NicEdit, PortEdit
from lucos.model.vm.data_disk import OF_DISK
from support.history.draws import (
    COPY,
    DATA_DISKS,
    DRAWS,
    LAN,
    TAG,
    TARGET,
    Command,
    Draw,
    NotNow,
    Operation,
    draws,
)
from support.history.exclusions import EXCLUDED
from support.history.model import NOTE, PAUSED, RUNNING, STOPPED, SUSPENDED, Checkpoint, Disk, State, Vm
from support.history.refusals import Refusal

PLACES = (Refusal.CAPACITY,)

# --- VEs ----------------------------------------------------------------------------------------------------


@draws(requests.Run, 2)
def run(draw: Draw) -> Command:
    file = draw.file(draw.new_ve())
    ve = parse_ve(file.text)
    new = [vm.id for vm in ve.vms if draw.running or vm.id not in draw.state.vms]
    return Command(requests.Run(file=file), lambda state: state.define(ve), new, PLACES)


@draws(requests.Launch, 0.5)
def launch(draw: Draw) -> Command:
    name, scale, port = draw.new_ve([COPY]), draw.scale, draw.port()

    def effect(state: State) -> None:
        state.vms[f"{name}.{name}"] = Vm(
            RUNNING, ANY, 1, scale.memory_mib, scale.disk_gib, "", 1, frozenset([port])
        )
        state.tags[name] = ()

    request = requests.Launch("mini", name, 1, scale.memory_mib, scale.disk_gib, (str(port),), LAN)
    return Command(request, effect, [f"{name}.{name}"], PLACES)


@draws(requests.Apply, 3)
def apply(draw: Draw) -> Command:
    file, refusals = draw.file(draw.ve(RUNNING, STOPPED)), (*PLACES, Refusal.CHANGE)
    ve = parse_ve(file.text)
    reimage = () if draw.number % 3 else tuple(vm.id for vm in ve.vms)
    try:
        proposal = draw.ask(requests.Plan(file=file, reimage=reimage))
    except LucError:
        return Command(requests.Plan(file=file), refusals=refusals)
    request = requests.Apply(
        file=file, plan=proposal.plan, revision=proposal.revision, reimage=proposal.reimaged
    )
    back = sorted({vm.id for vm in ve.vms} ^ {*draw.state.members(ve.name)} | {*proposal.reimaged})

    def effect(state: State) -> None:
        halted = [vm for vm in proposal.reimaged if state.members(vm, PAUSED, SUSPENDED)]
        state.define(ve)
        for vm in halted:
            state.set(vm, state=ANY, host=ANY)

    return Command(request, effect, back, refusals)


def _reimage(vm: str) -> Command:
    def effect(state: State) -> None:
        state.may_move(state.vms)
        state.set(vm, PAUSED, SUSPENDED, state=ANY)

    return Command(requests.Edit(vm, Edits(reimage=True)), effect, [vm], PLACES)


@draws(requests.Edit, 4)
def edit(draw: Draw) -> Command:
    name, port, disk = draw.vm(RUNNING, STOPPED), draw.port(), draw.pick(DATA_DISKS)
    vm, has = draw.state.vms[name], draw.state.disks.get(disk, Disk(draw.scale.disk_gib))
    plain = [
        {"memory_mib": vm.memory_mib + 32, "cpu": 1},
        {"disk_gib": vm.disk_gib + 1},
        {"notes": str(port)},
    ]
    choices = [Edits(**fields) for fields in plain]
    choices.append(Edits(nics=(NicEdit(1, remove=True) if vm.lan_nics else NicEdit(lan=LAN),)))
    if ve_of(name) in draw.state.networked:
        choices.append(Edits(ports=(PortEdit(port),)))
    if has.vm in ("", name):
        choices.append(
            Edits(
                disks=(
                    DiskEdit(disk, remove=True) if has.vm else DiskEdit(disk, has.size_gib or msgspec.UNSET),
                )
            )
        )
    edits = draw.pick(choices)
    if draw.number % 3 == 0:
        return _reimage(name)

    def effect(state: State) -> None:
        now = state.vms.get(name, vm)
        if edits.nics:
            state.set(name, lan_nics=now.lan_nics + (-1 if vm.lan_nics else 1))
        elif edits.ports:
            state.set(name, ports=now.ports | {port})
        elif edits.disks:
            state.set_disk(disk, vm="" if has.vm else name)
        else:
            state.set(name, **msgspec.to_builtins(edits))

    shares_subnet = edits.ports and draw.earlier(requests.RestoreBackup)
    return Command(requests.Edit(name, edits), effect, refusals=[Refusal.TAKEN] if shares_subnet else [])


@draws(requests.TagVe, 1)
def tag_ve(draw: Draw) -> Command:
    ve = draw.ve()
    return Command(requests.TagVe(ve, (TAG,)), lambda state: state.tags.update({ve: (TAG,)}))


@draws(requests.Rename, 2)
def rename(draw: Draw) -> Command:
    """Names are few, so a new name often has trash, and an old name soon has a new VM."""
    ve = draw.ve(RUNNING, STOPPED)
    other = {"a": "b", "b": "a", "x": "y", "y": "x"}
    names = {it: it[:-1] + other[it[-1]] for it in (ve, *draw.state.members(ve)) if it != COPY}
    old = draw.pick(names, lambda it: not draw.state.members(names[it]))
    new = names[old]

    def renamed(name: str) -> str:
        return new + name.removeprefix(old) if name.startswith(old) else name

    def effect(state: State) -> None:
        state.may_move([old])
        state.vms = {renamed(name): vm for name, vm in state.vms.items()}
        state.tags = {renamed(name): tags for name, tags in state.tags.items()}
        state.disks = {name: it._replace(vm=renamed(it.vm)) for name, it in state.disks.items()}
        state.checkpoints = {note: Checkpoint(renamed(it.ve)) for note, it in state.checkpoints.items()}

    return Command(requests.Rename(old, new, restart=True), effect, refusals=(*PLACES, Refusal.LOSS))


@draws(requests.Clone, 1.5)
def clone(draw: Draw) -> Command:
    target, name = draw.target(RUNNING, STOPPED), draw.new_ve([COPY])

    def effect(state: State) -> None:
        for vm in (vms := state.members(target)):
            copy = f"{name}.{name if len(vms) == 1 else vm[-1]}"
            state.vms[copy] = state.vms[vm]._replace(host=ANY, ports=frozenset())
            state.set(copy, PAUSED, SUSPENDED, state=RUNNING)
        state.tags[name] = ANY
        state.unknown.add("disks")

    return Command(requests.Clone(target, name), effect, _copies(draw), PLACES)


def _copies(draw: Draw) -> list[str]:
    """The volumes that a copy of a VE may get."""
    disks = {f"{disk}-{end}" for disk in (*DATA_DISKS, *draw.state.disks) for end in (COPY, *"2345")}
    return [f"{COPY}.x", f"{COPY}.y", *(disk + OF_DISK for disk in sorted(disks - {*draw.state.disks}))]


@draws(requests.Delete, 3)
def delete(draw: Draw) -> Command:
    keep_disks = draw.chance(0.3)
    target = draw.target(RUNNING, STOPPED) if keep_disks else draw.target()

    def effect(state: State) -> None:
        state.remove(target)
        state.tags = {ve: tags for ve, tags in state.tags.items() if ve in state.ves}
        state.checkpoints = {note: it for note, it in state.checkpoints.items() if it.ve in state.ves}

    return Command(requests.Delete(target, keep_disks), effect, draw.state.members(target))


@draws(requests.Undo, 4)
def undo(draw: Draw) -> Command:
    """The model predicts the result only right after the command that is undone."""
    ve, before = draw.pick(sorted(draw.state.undoable)), None
    match draw.past and draw.past[-1].request:
        case requests.Delete(target=name, keep_disks=False) | requests.Restore(ve=name) if ve_of(name) == ve:
            before = draw.past[-1].before

    def effect(state: State) -> None:
        state.roll_back(ve, None if draw.running else before)
        state.unknown.add("checkpoints")

    certain = before and not draw.state.members(ve, PAUSED, SUSPENDED)
    back = sorted({*draw.state.undoable[ve], *draw.state.members(ve)})
    return Command(requests.Undo(ve), effect, back, PLACES if certain else Refusal)


# --- Power and place ----------------------------------------------------------------------------------------


@draws(requests.Stop, 4)
def stop(draw: Draw) -> Command:
    target = draw.target(RUNNING)
    request = requests.Stop(target, store=draw.chance(0.3))
    return Command(request, lambda state: state.set(target, state=STOPPED, host=""))


@draws(requests.Kill, 2)
def kill(draw: Draw) -> Command:
    target = draw.target(RUNNING, PAUSED)
    return Command(requests.Kill(target), lambda state: state.set(target, state=STOPPED, host=""))


@draws(requests.Start, 14)
def start(draw: Draw) -> Command:
    target, from_store = draw.target(STOPPED), draw.chance(0.25)
    return Command(
        requests.Start(target, from_store),
        lambda state: state.set(target, STOPPED, PAUSED, state=RUNNING, host=ANY),
        draw.state.volumes(target) if from_store else (),
        PLACES,
    )


@draws(requests.Reboot, 2)
def reboot(draw: Draw) -> Command:
    target = draw.target(RUNNING)
    request = requests.Reboot(target, hard=draw.chance(0.3))
    return Command(request, lambda state: state.may_move([target]), refusals=PLACES)


@draws(requests.Pause, 1)
def pause(draw: Draw) -> Command:
    target = draw.target(RUNNING)
    return Command(requests.Pause(target), lambda state: state.set(target, RUNNING, state=PAUSED))


@draws(requests.Suspend, 2)
def suspend(draw: Draw) -> Command:
    ve = draw.ve(RUNNING)
    return Command(requests.Suspend(ve), lambda state: state.set(ve, RUNNING, PAUSED, state=SUSPENDED))


@draws(requests.Resume, 30)
def resume(draw: Draw) -> Command:
    target = draw.ve(SUSPENDED) if draw.chance(0.5) else draw.target(PAUSED)

    def effect(state: State) -> None:
        state.set(target, PAUSED, state=RUNNING)
        state.set(target, SUSPENDED, state=RUNNING, host=ANY)

    return Command(requests.Resume(target), effect, refusals=PLACES)


@draws(requests.Migrate, 9)
def migrate(draw: Draw) -> Command:
    vm, now = draw.vm(RUNNING), draw.state
    host = draw.pick(now.hosts, lambda it: it != now.vms[vm].host and not now.drained[it])
    return Command(requests.Migrate(vm, host), lambda state: state.set(vm, host=host), refusals=PLACES)


@draws(requests.Load, 2)
def load(draw: Draw) -> Command:
    """Two busy VMs overload a simulated host, so the scheduler migrates one."""
    return Command(requests.Load(draw.vm(RUNNING), draw.pick(draw.scale.workloads)))


@draws(requests.Workload, 2)
def workload(draw: Draw) -> Command:
    return Command(requests.Workload(draw.ve(RUNNING), draw.scale.workloads[-1]))


@draws(requests.Exec, 0.5)
def execute(draw: Draw) -> Command:
    return Command(requests.Exec(draw.vm(RUNNING), "true"))


@draws(requests.CancelOperation, 10)
def cancel(draw: Draw) -> Command:
    """The backend fills in the id."""
    if not (draw.running and isinstance(draw.running.request, requests.Migrate | requests.Drain)):
        raise NotNow
    return Command(requests.CancelOperation(""))


# --- Checkpoints and backups --------------------------------------------------------------------------------


@draws(requests.Checkpoint, 6)
def checkpoint(draw: Draw) -> Command:
    ve, note = ve_of(draw.vm(RUNNING)), f"{NOTE}{draw.number}"
    request = requests.Checkpoint(ve, note, memory=draw.chance(0.3))
    return Command(request, lambda state: state.checkpoints.update({note: Checkpoint(ve)}))


@draws(requests.Forget, 1.5)
def forget(draw: Draw) -> Command:
    note, chosen = draw.pick(draw.state.checkpoints.items())
    return Command(requests.Forget(chosen.ve, chosen.number), lambda state: state.checkpoints.pop(note, None))


@draws(requests.Restore, 8)
def restore(draw: Draw) -> Command:
    note, (ve, number, volumes) = draw.pick(draw.state.checkpoints.items())
    made = draw.earlier(requests.Checkpoint, requests.Rename)
    before = next((it.before for it in made if it.request.note == note), None)
    back, refusals = sorted({*volumes, *draw.state.members(ve)}), (*PLACES, Refusal.TAKEN)
    refusals += (Refusal.UNKNOWN,) if draw.earlier(requests.Discard) else ()
    return Command(requests.Restore(ve, number), lambda state: state.roll_back(ve, before), back, refusals)


@draws(requests.RunBackup, 2)
def run_backup(draw: Draw) -> Command:
    return Command(requests.RunBackup(draw.ve(), TARGET))


@draws(requests.RestoreBackup, 4)
def restore_backup(draw: Draw) -> Command:
    made, name = draw.pick(draw.earlier(requests.RunBackup, requests.Rename)), draw.new_ve([COPY])
    request = requests.RestoreBackup(made.request.ve, TARGET, made.result[0].image, name)
    back = [*_copies(draw), *(it for it in draw.state.trash.values() if made.request.ve == name)]
    return Command(request, lambda state: state.roll_back(name, None), back, (*PLACES, Refusal.TAKEN))


@draws(requests.VerifyBackups, 0.5)
def verify_backups(draw: Draw) -> Command:
    draw.pick(draw.earlier(requests.RunBackup))
    return Command(requests.VerifyBackups(target=TARGET))


@draws(requests.PruneBackups, 0.5)
def prune_backups(draw: Draw) -> Command:
    draw.pick(draw.earlier(requests.RunBackup))
    return Command(requests.PruneBackups(TARGET))


@draws(requests.AddSchedule, 2)
def add_schedule(draw: Draw) -> Command:
    draw.pick(draw.state.tags.values(), bool)
    return Command(requests.AddSchedule(TAG, Schedule(every=draw.backup_period)))


@draws(requests.RemoveSchedule, 1)
def remove_schedule(draw: Draw) -> Command:
    draw.pick(draw.earlier(requests.AddSchedule, requests.RemoveSchedule))
    return Command(requests.RemoveSchedule(TAG))


# --- Disks and images ---------------------------------------------------------------------------------------


@draws(requests.CreateDisk, 1)
def create_disk(draw: Draw) -> Command:
    name, size_gib = draw.pick(DATA_DISKS, lambda it: it not in draw.state.disks), draw.scale.disk_gib
    return Command(requests.CreateDisk(name, size_gib), lambda state: state.set_disk(name, size_gib=size_gib))


@draws(requests.AttachDisk, 5)
def attach_disk(draw: Draw) -> Command:
    name, vm, from_store = draw.disk(lambda it: not it.vm), draw.vm(RUNNING, STOPPED), draw.chance(0.2)
    back = [name + OF_DISK] if from_store else []
    has_copy = any(each.startswith(f"{name}-") for each in draw.state.volumes(vm))
    request, refusals = requests.AttachDisk(name, vm, from_store), [Refusal.TAKEN] if has_copy else []
    return Command(request, lambda state: state.set_disk(name, vm=vm), back, refusals)


@draws(requests.DetachDisk, 3)
def detach_disk(draw: Draw) -> Command:
    vm = draw.vm(RUNNING, STOPPED)
    name = draw.disk(lambda it: it.vm == vm)
    return Command(requests.DetachDisk(name), lambda state: state.set_disk(name, vm=""))


@draws(requests.ResizeDisk, 1)
def resize_disk(draw: Draw) -> Command:
    name = draw.disk(lambda it: not draw.state.members(it.vm, SUSPENDED))
    size_gib = max(draw.state.disks[name].size_gib, draw.scale.disk_gib) + 1
    return Command(requests.ResizeDisk(name, size_gib), lambda state: state.set_disk(name, size_gib=size_gib))


@draws(requests.TagDisk, 0.5)
def tag_disk(draw: Draw) -> Command:
    name = draw.disk()
    return Command(requests.TagDisk(name, (TAG,)), lambda state: state.set_disk(name, tags=(TAG,)))


@draws(requests.ScrubDisk, 0.5)
def scrub_disk(draw: Draw) -> Command:
    return Command(requests.ScrubDisk(draw.vm(RUNNING, STOPPED)), refusals=[Refusal.STATE, Refusal.UNKNOWN])


@draws(requests.SnapshotDisk, 2)
def snapshot_disk(draw: Draw) -> Command:
    return Command(requests.SnapshotDisk(draw.disk()), refusals=[Refusal.STATE])


@draws(requests.RevertDisk, 8)
def revert_disk(draw: Draw) -> Command:
    name = draw.disk(lambda it: not it.vm)
    made = draw.earlier(requests.SnapshotDisk, requests.DeleteDisk, requests.Recover, requests.Undo)
    versions = (int(it.result.image.partition("@")[2]) for it in made if it.request.disk == name)
    version = draw.pick(filter(None, versions))  # 0: no VM has written to the disk
    return Command(requests.RevertDisk(name, version), back=[name + OF_DISK])


@draws(requests.DeleteDisk, 1.5)
def delete_disk(draw: Draw) -> Command:
    name = draw.disk(lambda it: not it.vm)
    return Command(requests.DeleteDisk(name), lambda state: state.disks.pop(name, None), [name + OF_DISK])


@draws(requests.Recover, 3)
def recover(draw: Draw) -> Command:
    (volume_id, name), state = draw.pick(draw.state.trash.items()), draw.state
    disk = draw.pick(("", "", "e", "f"), lambda it: it not in state.disks)
    volume = disk + OF_DISK if disk else name

    def effect(state: State) -> None:
        state.may_move(state.vms)
        state.set(volume, disk_gib=ANY)  # a former boot disk returns with its size
        state.set(volume, PAUSED, SUSPENDED, state=ANY)  # as with a new image, the VM restarts
        if volume.endswith(OF_DISK):
            state.set_disk(volume.removesuffix(OF_DISK), size_gib=ANY)

    return Command(requests.Recover(volume_id, disk or None, restart=not disk), effect, [volume], Refusal)


@draws(requests.Discard, 1)
def discard(draw: Draw) -> Command:
    volume_id = draw.pick(draw.state.trash)
    return Command(requests.Discard("" if draw.chance(0.4) else volume_id), refusals=Refusal)


@draws(requests.Store, 2)
def store(draw: Draw) -> Command:
    return Command(requests.Store(draw.vm(STOPPED)))


@draws(requests.CreateTemplate, 1)
def create_template(draw: Draw) -> Command:
    request = requests.CreateTemplate(draw.vm(RUNNING, STOPPED), f"template-{draw.number}")
    return Command(request, refusals=[Refusal.STATE])


@draws(requests.CollectImages, 1)
def collect_images(_: Draw) -> Command:
    return Command(requests.CollectImages())


@draws(requests.VerifyImages, 0.5)
def verify_images(_: Draw) -> Command:
    return Command(requests.VerifyImages())


# --- Hosts --------------------------------------------------------------------------------------------------


@draws(requests.Drain, 5)
def drain(draw: Draw) -> Command:
    """Without `wait`, the next commands meet the scheduler's migrations."""
    now = draw.state
    if any(now.drained.values()):
        raise NotNow
    host = draw.pick([*now.hosts, *2 * [vm.host for vm in now.vms.values() if vm.host in now.hosts]])
    request = requests.Drain(host, wait=draw.chance(0.5))
    return Command(
        request, lambda state: state.drained.update({host: True}), refusals=(*PLACES, Refusal.STATE)
    )


@draws(requests.Undrain, 8)
def undrain(draw: Draw) -> Command:
    host = draw.pick(draw.state.hosts, draw.state.drained.get)
    return Command(requests.Undrain(host), lambda state: state.drained.update({host: False}))


@draws(requests.Depart, 6)
def depart(draw: Draw) -> Command:
    now = draw.state
    host = draw.pick(it for it in now.hosts if now.drained[it] and len(now.hosts) > 2 and not draw.running)
    return Command(requests.Depart(force=draw.chance(0.2)), refusals=Refusal, host=host)


@draws(requests.Remove, 12)
def remove_host(draw: Draw) -> Command:
    return Command(requests.Remove(draw.pick(it for it in draw.state.down if len(draw.state.hosts) > 2)))


# --- Read-only operations -----------------------------------------------------------------------------------

ARGUMENTS = {
    "name": Draw.target,
    "target": Draw.target,
    "ve": Draw.ve,
    "node": lambda draw: draw.pick(draw.state.hosts),
    **dict.fromkeys(("image", "reference", "before", "after"), lambda _: "mini"),
}
"""How to draw the required arguments of read-only operations."""


def _read(operation: Operation, required: list[str], draw: Draw) -> Command:
    return Command(operation(*(ARGUMENTS[name](draw) for name in required)))


def _enter_reads() -> None:
    for operation in sorted(TABLE.keys() - DRAWS.keys(), key=lambda it: it.__name__):
        required = [it.name for it in msgspec.structs.fields(operation) if it.required]
        if TABLE[operation].reads and operation.__name__ not in EXCLUDED and {*required} <= {*ARGUMENTS}:
            draws(operation, 0.07)(partial(_read, operation, required))


_enter_reads()
