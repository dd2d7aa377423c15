"""Answers a site that shares the VE. That site can write only to disks in the trash that it has filled."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.cargo import (
    PIECES_MAX,
    Begin,
    Cargo,
    CargoResult,
    CargoStep,
    Content,
    CreateCargoDisk,
    Fill,
    Finish,
    Read,
    Step,
)
from lucos.actors.disks import ImageTask, Verb
from lucos.common.errors import Busy, Forbidden, LucError, OperationFailed, Refused, Stale, Unreachable
from lucos.environments.backups.inheritance import inherit_backups, inherit_schedules
from lucos.environments.cargo.checkpoints import (
    arrived_seals,
    lineages_of,
    record,
    reserve_numbers,
    secure_seals,
)
from lucos.environments.cargo.messages import (
    Close,
    Compare,
    Deliver,
    Inherit,
    Open,
    Prepare,
    Receipt,
    ReceiveCargo,
    Record,
    Secure,
    Write,
)
from lucos.environments.context import TrackerContext
from lucos.environments.durability import lives_in_store, volumes_of
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import Span, shared_with
from lucos.model import Node, VmSpec
from lucos.model.entities import pools_of
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.pools import DEFAULT_POOL
from lucos.model.vm.volume import SEALS_MAX, may_be_volume, seal_image
from lucos.registry.releases import all_upgraded
from lucos.resources.messages import VOLUME_MANAGER
from lucos.volumes.cargo import copies_of, renewed, unloaded
from lucos.volumes.lineage import Lineage, Seal, Volume, display_name
from lucos.volumes.moves import refusal, secure
from lucos.volumes.records import (
    STORE_S,
    change,
    change_image,
    finish_tasks,
    read_lineage,
    read_named,
)
from lucos.volumes.reverts import wait_reverted
from lucos.volumes.seals import new_seal_id
from lucos.volumes.transfers import check, local_disk

REMOVED_VMS_MAX = 256
SPARE_SEALS = 4
"""For backups and restores."""


async def receive_cargo(ctx: TrackerContext, message: ReceiveCargo) -> Receipt:
    peer, shipment = message.peer, message.shipment
    span = await shared_with(ctx.calls, shipment.ve, shipment.span_id, peer)
    request, receiver = shipment.request, _Receiver(ctx, span, peer, shipment.key)
    if not (isinstance(request, Write) or await all_upgraded(ctx.calls)):
        raise Refused("a host of the target site runs 0.4.0", hint="luc cluster upgrade there")
    match request:
        case Prepare():
            await reserve_numbers(ctx, span, request.last_number)
            warnings = await inherit_schedules(ctx.calls, span.ve, peer, request.schedules, request.targets)
            return Receipt(warnings=warnings)
        case Compare():
            return Receipt(await receiver.compare(request))
        case Open():
            return Receipt(disk=await receiver.open(request))
        case Write():
            return Receipt(await receiver.write(request))
        case Close():
            await receiver.close(request)
        case Deliver():
            await receiver.deliver(request)
        case Secure(volume):
            await secure_seals(ctx, span, peer, receiver.owner(volume), volume)
        case Record(checkpoint):
            for volume in checkpoint.disks:
                receiver.owner(volume)
            await record(ctx, span, peer, checkpoint)
        case Inherit(ancestry):
            await inherit_backups(ctx.calls, span.ve, ancestry)
    return Receipt()


async def unload_for_arrival(ctx: TrackerContext, spec: VmSpec, peer: str) -> set[str]:
    """Let a running VM arrive on the disks that have its checkpoints. The caller holds the VE's lock."""
    names, ids = {*volumes_of([spec])} - ({spec.id} if spec.fresh else set()), {}
    for name, lineage in (await read_named(ctx.calls, names)).items():
        for volume in () if lineage.current else copies_of(lineage, spec.ve, peer):
            if volume.awaits_vm and volume.hosts[0] not in ctx.gone:
                ids[name] = volume.id
    await _unload(ctx, ids)
    return {*ids}


async def _unload(ctx: TrackerContext, ids: Mapping[str, str]) -> None:
    for name, volume_id in ids.items():
        lineage = await finish_tasks(ctx.calls, await change(ctx.calls, name, partial(unloaded, volume_id)))
        await wait_reverted(ctx.calls, lineage, lambda *_: None)


class _Receiver:
    def __init__(self, ctx: TrackerContext, span: Span, peer: str, key: str) -> None:
        self._ctx, self._calls = ctx, ctx.calls
        self._span, self._ve, self._peer, self._key = span, span.ve.name, peer, key

    def owner(self, name: str) -> VmSpec:
        """The VM of a volume. A checkpoint may have a VM that was removed since."""
        if vm := next((it for it in self._span.ve.vms if name in volumes_of([it])), None):
            return vm
        if ve_of(name) != self._ve or "+" in name or not may_be_volume(name):
            raise Forbidden(f"{self._ve} has no disk {name!r} in the target site's record")
        return VmSpec(name, self._ve, "", pool=next(iter(self._span.ve.vms)).pool)

    async def compare(self, request: Compare) -> tuple[int, ...]:
        self.owner(request.volume)
        wanted = [f"{self._peer}/{state}" for state in request.states]

        def resumed(lineage: Lineage) -> Lineage:
            for volume in copies_of(lineage, self._ve, self._peer):
                assert volume.cargo
                cargo, is_same = volume.cargo, volume.cargo.source == request.source
                if is_same or request.present_bytes:
                    cargo = replace(cargo, current=is_same and cargo.size_bytes == request.present_bytes)
                seals = (it for it in volume.seals if it.copy_of in wanted or not (is_same and it.parked))
                lineage = lineage.put(replace(volume, cargo=cargo, seals=tuple(seals)))
            return renewed(self._ve, self._peer, lineage)

        await finish_tasks(self._calls, await change(self._calls, request.volume, resumed))
        present = await arrived_seals(self._ctx, request.volume)
        return tuple(at for at, state in enumerate(wanted) if state not in present)

    async def open(self, request: Open) -> str:
        name, vm = request.volume, self.owner(request.volume)
        cargo = Cargo(self._ve, self._peer, request.source, request.size_bytes, request.current, self._key)
        move = await MOVES.get(self._calls, vm.id)
        if move and move.owner is None and move.key != self._key:
            raise Busy(f"another migration of {vm.id} is under way", hint="try again when that has ended")

        def find(lineage: Lineage) -> Volume | None:
            copies = (
                it for it in copies_of(lineage, self._ve, self._peer) if it.hosts[0] not in self._ctx.gone
            )
            return next((it for it in copies if it.cargo and it.cargo.content == cargo.content), None)

        def taken(lineage: Lineage) -> Lineage:
            volume = find(lineage)
            if volume is None or (volume.disk == request.last_disk and volume.cargo != cargo):
                raise _interrupted(name)
            return renewed(self._ve, self._peer, lineage.put(replace(volume, cargo=cargo)))

        if not find(await read_lineage(self._calls, name)):
            await self._create(vm, request, cargo)
        if (volume := find(await finish_tasks(self._calls, await change(self._calls, name, taken)))) is None:
            raise _interrupted(name)
        await self._step(volume, Begin(request.token))
        return volume.disk

    async def _create(self, vm: VmSpec, request: Open, cargo: Cargo) -> None:
        name, pool = request.volume, pools_of([vm])[request.volume]
        lineages = await self._lineages()
        if name not in lineages and len(lineages) >= len(volumes_of(self._span.ve.vms)) + REMOVED_VMS_MAX:
            raise Refused(
                f"the checkpoints of {self._ve} have too many removed VMs", hint="luc checkpoint rm"
            )
        own = (lineages[it] for it in volumes_of([vm]) if it in lineages)
        beside = {it.hosts[0] for each in own for it in copies_of(each, self._ve, self._peer)}

        def free_mib(node: Node) -> float:
            return node.drive_room_mib if pool == DEFAULT_POOL else (node.pools or {}).get(pool, 0)

        nodes = (it.node for it in (await self._ctx.survey()).snapshots.values())
        usable = [
            it for it in nodes if it.online and free_mib(it) and not (it.draining or it.refusal(self._ve))
        ]
        if not usable:
            why = f"no host of the target site has space for {display_name(name)} in the pool {pool}"
            raise Refused(why, hint="luc pool ls there shows the pools")
        host = max(usable, key=lambda it: (it.name == request.host, it.name in beside, free_mib(it))).name
        origin = next((disk.image for disk in vm.disks if disk.kept == name), vm.image)
        order = partial(CreateCargoDisk, volume=name, cargo=cargo, chunk_bytes=request.chunk_bytes)
        if why := await refusal(self._calls, host, partial(order, origin=origin, pool=pool)):
            raise OperationFailed(f"{host} cannot create {display_name(name)}: {why}")

    async def write(self, request: Write) -> tuple[int, ...]:
        lineage = await read_lineage(self._calls, request.volume)
        volume = self._opened(lineage, request.disk)
        for name in await self._lineages() if volume.kept_s else ():
            await change(self._calls, name, partial(renewed, self._ve, self._peer))
        missing = (await self._step(volume, request.fill)).hashes
        if not request.fill.pieces and (similar := self._similar(lineage, volume)):
            with suppress(LucError):  # then the source sends more
                missing = await self._prefill(volume, similar, Fill(request.fill.token, missing))
        return tuple(missing)

    def _similar(self, lineage: Lineage, volume: Volume) -> Volume | None:
        """The disk of the VM that has arrived already, or of its earlier stay."""
        others = (it for it in lineage.volumes if it.id != volume.id and it.state is not VolumeState.DELETED)
        usable = [it for it in others if it.hosts and it.hosts[-1] not in self._ctx.gone]
        known = [it for it in usable if it.exchanged_with == f"{self._peer}/{self._ve}"]
        return min(reversed(known), key=lambda it: bool(it.why), default=None)

    async def _prefill(self, volume: Volume, similar: Volume, fill: Fill) -> dict[int, bytes]:
        assert volume.cargo
        indices, missing = tuple(fill.hashes), dict[int, bytes]()
        for first in range(0, len(indices), PIECES_MAX):
            some = indices[first : first + PIECES_MAX]
            pieces = (await self._step(similar, Read(Content(), volume.cargo.size_bytes, some))).pieces
            hashes = {index: fill.hashes[index] for index in some}
            missing |= (await self._step(volume, Fill(fill.token, hashes, pieces))).hashes
        return missing

    async def close(self, request: Close) -> None:
        state = request.state and f"{self._peer}/{request.state}"
        new = Seal(
            new_seal_id(self._ctx.world.random), parked=True, standalone=request.standalone, copy_of=state
        )

        def with_seal(lineage: Lineage) -> Lineage:
            volume = self._opened(lineage, request.disk)
            if not state or any(it.copy_of == state for it in volume.seals):
                return lineage
            if len(volume.seals) >= SEALS_MAX - SPARE_SEALS:
                why = f"{display_name(lineage.name)} has more than {len(volume.seals)} checkpoints"
                raise Refused(why, hint=f"luc checkpoint ls {self._ve}, and luc checkpoint rm")
            return lineage.put(replace(volume, seals=(*volume.seals, new)))

        volume = self._opened(lineage := await change(self._calls, request.volume, with_seal), request.disk)
        if seal := next((it.id for it in volume.seals if state and it.copy_of == state), ""):
            await change_image(self._calls, ImageTask(Verb.SEAL, seal_image(seal), volume.image))
        await self._step(volume, Finish(request.token, request.nvram, seal, request.damaged))
        await check(self._calls, [lineage], self._ctx.gone)

    async def deliver(self, request: Deliver) -> None:
        ctx, vm = self._ctx, self._span.spec(request.vm)
        async with ctx.lock(self._ve, patience_s=inf):
            move = await MOVES.get(self._calls, vm.id)
            if not (
                move and move.incoming and (move.peer, move.key, move.owner) == (self._peer, self._key, None)
            ):
                raise Refused(f"the migration of {vm.id} was aborted", hint="try again")
            lineages = await read_named(self._calls, volumes_of([vm]))
            ids = {
                name: volume.id
                for name in request.volumes
                for volume in (lineages[name].volumes if name in lineages else ())
                if volume.cargo and volume.cargo.key == self._key and volume.cargo.current
                if request.volumes[name] == volume.disk or not volume.why
            }
            for name in request.volumes.keys() - ids.keys():
                raise _interrupted(name)
            await _unload(ctx, ids)
        for name in ids:
            await self._copy(name, in_store=lives_in_store(self._span.ve, vm))

    async def _copy(self, name: str, *, in_store: bool) -> None:
        """As after a stop, a disk that no other pool takes keeps one copy."""
        ctx = self._ctx
        try:
            await secure(ctx.world, self._calls, name, ctx.progress, ctx.gone, in_store=in_store)
        except OperationFailed as error:
            lineage = await read_lineage(self._calls, name)
            disk = await local_disk(self._calls, lineage, lineage.current) if lineage.current else None
            if in_store or not (disk and disk.is_at_rest):
                raise
            ctx.world.emit(EventKind.VOLUME_UNSAVED, name, error.message)

    def _opened(self, lineage: Lineage, disk: str) -> Volume:
        for volume in copies_of(lineage, self._ve, self._peer):
            if volume.cargo and (volume.disk, volume.cargo.key) == (disk, self._key) and not volume.moving:
                return volume
        raise _interrupted(lineage.name)

    async def _lineages(self) -> dict[str, Lineage]:
        return await lineages_of(self._calls, self._span.ve)

    async def _step(self, volume: Volume, step: Step) -> CargoResult:
        host, order = volume.hosts[-1], partial(CargoStep, disk=volume.disk, step=step)
        result: CargoResult | None = await self._calls.reply(address(host, VOLUME_MANAGER), order, STORE_S)
        if result is None:
            raise Unreachable(f"{host} does not answer", hint="try again")
        if error := result.as_error():
            raise error
        return result


def _interrupted(name: str) -> Stale:
    return Stale(f"the copy of {display_name(name)} was moved or deleted meanwhile", hint="try again")
