"""What a move between sites does with the data that no live migration carries.

1. The source replays each volume's checkpoints onto a disk in the target's trash, which seals each of them.
2. A stopped VM's data follows. In its hand-over the disk becomes the VM's own, before the commit.
3. A running VM arrives on that disk, so its migration sends only what changed since the last checkpoint.
4. When no VM is left, the source sends the checkpoints that the target lacks. These stay in its trash.
5. The target makes second copies, and records the checkpoints. Only then does the source delete its own.

Saved memory never crosses: its file has the VM's libvirt definition, which would give a site's hosts away.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from contextlib import aclosing, suppress
from functools import partial

from msgspec.structs import replace

from lucos.common.clock import unix_s
from lucos.common.errors import LucError, Refused, Stale
from lucos.common.plain import listed, one_line
from lucos.control.calls import call
from lucos.control.components import AgentComponents
from lucos.environments.backups.contents import kept_volumes
from lucos.environments.backups.inheritance import ancestry_of, fingerprint
from lucos.environments.backups.records import SCHEDULES, STATES, TARGETS
from lucos.environments.backups.schedules import schedule_in, tag_schedules_of
from lucos.environments.cargo.checkpoints import travels
from lucos.environments.cargo.messages import (
    Deliver,
    DiscardCargo,
    Inherit,
    Prepare,
    Record,
    ReleaseCheckpoints,
    Secure,
)
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.environments.durability import volumes_of
from lucos.environments.messages import ENVIRONMENTS
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.moves import Move
from lucos.environments.records.spans import SPANS, Span
from lucos.environments.records.ves import VES
from lucos.model import VeCheckpoint
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.data_disk import OF_DISK
from lucos.registry.releases import all_upgraded
from lucos.sites.cargo.channel import Channel
from lucos.sites.cargo.sender import Load, Progress, VolumeSender
from lucos.volumes.lineage import Lineage
from lucos.volumes.records import VOLUMES

_UNTRACKED = "untracked"
"""Stands for the id of a volume that an earlier release left without a record."""


async def prepare(agent: AgentComponents, ve: str, peer: str, *, whole: bool) -> list[str]:
    """Have the target continue the VE's backups. Returns warnings. `whole`: no VM stays in this site."""
    span = await _span(agent, ve)
    part = await VES.get(agent, ve) or span.ve
    found = [it for it in await CHECKPOINTS.values(agent, f"{ve}/") if whole and travels(it)]
    schedules = tuple(tag_schedules_of(part, await SCHEDULES.values(agent)))
    used = {it.target for it in await STATES.values(agent) if it.name == ve}
    targets = {it.name: fingerprint(it) for it in await TARGETS.values(agent) if it.name in used}
    warnings = []
    if numbers := [str(it.number) for it in found if it.memory]:
        warnings.append(f"saved memory stays behind, so its VMs will boot from checkpoint {listed(numbers)}")
    if found or schedules or targets or schedule_in(part.source):
        async with aclosing(Channel(agent, span, peer, "")) as channel:
            with suppress(Refused):  # a site of 0.4.0 checks its own schedules at the offer
                receipt = await channel.ask(Prepare(found[-1].number if found else 0, schedules, targets))
                warnings += map(one_line, receipt.warnings)
    return warnings


async def send_ahead(
    agent: AgentComponents, ve: str, peer: str, hosts: Mapping[str, str], progress: Progress, *, whole: bool
) -> None:
    """Copy the stopped disks of the VMs in `hosts`, and if `whole` all checkpoints. Changes nothing here."""
    span, part = await _span(agent, ve), await VES.get(agent, ve)
    stopped = _kept(span, hosts.keys() & (part.off if part else ()))
    found = await _checkpoints(agent, span) if whole else None
    near = {name: host for vm, host in hosts.items() for name in volumes_of([span.spec(vm)])}
    async with aclosing(Channel(agent, span, peer, secrets.token_hex(16))) as channel:
        while True:
            try:
                for load in await _loads(agent, span, found, stopped):
                    placed = load._replace(host=near.get(load.name, ""))
                    await VolumeSender(agent, channel, placed, progress).send()
                return
            except LucError:  # schedules and backups delete checkpoints meanwhile
                kept = [it for it in await _checkpoints(agent, span) if it in (found or ())]
                if len(kept) == len(found or ()):
                    raise
                found = kept


async def send_stopped(agent: AgentComponents, move: Move, host: str, progress: Progress) -> None:
    """On return, the target's volumes have all data of the stopped VM."""
    span, disks = await _span(agent, ve_of(move.vm)), {}
    async with aclosing(Channel(agent, span, move.peer, move.key)) as channel:
        for load in await _loads(agent, span, None, _kept(span, [move.vm])):
            if disk := await VolumeSender(agent, channel, load._replace(host=host), progress).send():
                disks[load.name] = disk
        await progress(move.vm, f"making a second copy in {move.peer}")
        await channel.ask(Deliver(move.vm, disks))


async def is_complete(agent: AgentComponents, move: Move) -> bool:
    """In the target: whether all disks of a stopped VM have arrived."""
    for name in _kept(await _span(agent, ve_of(move.vm)), [move.vm]):
        volume = (await _lineage(agent, name)).current
        if not (volume and volume.cargo and volume.cargo.key == move.key):
            return False
    return True


async def hand_over_history(agent: AgentComponents, ve: str, peer: str, progress: Progress) -> None:
    """Give `peer` the checkpoints and backups of a part that has no VM left."""
    span, part = await _span(agent, ve), await VES.get(agent, ve)
    if part and part.vms:
        raise Stale(f"{part.vms[0].id} is in {agent.sites.name} again", hint="repeat the command")
    found, ancestry = await _checkpoints(agent, span), await ancestry_of(agent, span.ve, unix_s())
    async with aclosing(Channel(agent, span, peer, secrets.token_hex(16))) as channel:
        if ancestry.left_s:
            await channel.ask(Inherit(ancestry))
        for load in await _loads(agent, span, found, ()):
            await VolumeSender(agent, channel, load, progress).send()
            await channel.ask(Secure(load.name))
        for checkpoint in found:
            await channel.ask(Record(checkpoint))
    release = partial(ReleaseCheckpoints, ve=ve, numbers=tuple(it.number for it in found))
    await call(agent, ENVIRONMENTS, release, ACTION_TIMEOUT_S)


async def discard(agent: AgentComponents, ve: str) -> None:
    """Before the span ends in this site. What has arrived in vain stays for a day, for the next attempt."""
    await call(agent, ENVIRONMENTS, partial(DiscardCargo, ve=ve), ACTION_TIMEOUT_S)


async def _span(agent: AgentComponents, ve: str) -> Span:
    if (span := await SPANS.get(agent, ve)) is None:
        raise Stale(f"the migration of {ve} has ended meanwhile", hint="repeat the command")
    return span


async def _lineage(agent: AgentComponents, name: str) -> Lineage:
    return await VOLUMES.get(agent, f"{name}/") or Lineage(name, "")


def _kept(span: Span, vms: Collection[str]) -> list[str]:
    return [*kept_volumes(replace(span.ve, vms=tuple(map(span.spec, sorted(vms)))))]


async def _checkpoints(agent: AgentComponents, span: Span) -> list[VeCheckpoint]:
    """Their `disks` are `VOLUME-ID@VERSION`, without deleted volumes and detached data disks."""
    found = [it for it in await CHECKPOINTS.values(agent, f"{span.ve.name}/") if travels(it)]
    lineages = {name: await _lineage(agent, name) for name in sorted({n for it in found for n in it.disks})}
    attached = volumes_of(span.ve.vms)

    def source(checkpoint: VeCheckpoint, name: str) -> str:
        lineage, known = lineages[name], checkpoint.volumes.get(name)
        departed = (it for it in reversed(lineage.trash) if it.departed)
        volume = lineage.find(known) if known else lineage.current or next(departed, None)
        if name.endswith(OF_DISK) and (
            name not in attached or (volume and volume.why and not volume.departed)
        ):
            return ""
        if volume is None:
            return "" if known else _UNTRACKED
        return "" if volume.state is VolumeState.DELETED else volume.id

    def states(checkpoint: VeCheckpoint) -> dict[str, str]:
        versions = {name: it.partition("@")[2] for name, it in checkpoint.disks.items()}
        return {name: f"{id_}@{it}" for name, it in versions.items() if (id_ := source(checkpoint, name))}

    return [replace(it, disks=states(it)) for it in found]


async def _loads(
    agent: AgentComponents, span: Span, found: list[VeCheckpoint] | None, stopped: Collection[str]
) -> list[Load]:
    """With the checkpoints `found` go the snapshots of data disks."""
    versions: dict[tuple[str, str], list[str]] = {}
    for name, state in (item for it in found or () for item in it.disks.items()):
        source, _, version = state.partition("@")
        versions.setdefault((name, source), []).append(version)
    for name in () if found is None else volumes_of(span.ve.vms):
        lineage = await _lineage(agent, name)
        volume = lineage.current or next((it for it in reversed(lineage.trash) if it.departed), None)
        if volume and (
            snapshots := [f"seal-{it.id}" for it in volume.seals if it.standalone and not it.pending]
        ):
            versions[name, volume.id] = snapshots + versions.get((name, volume.id), [])
    current = {name: (await _lineage(agent, name)).current for name in stopped}
    heads = [(name, volume.id if volume else _UNTRACKED) for name, volume in current.items()]
    if (versions or heads) and not await all_upgraded(agent):
        why = "stopped disks and checkpoints cannot leave a site in which a host runs 0.4.0"
        raise Refused(why, hint="luc cluster upgrade")
    return [Load(*key, versions.get(key, ()), key in heads) for key in sorted({*versions, *heads})]
