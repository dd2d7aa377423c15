"""Copies the states of one volume, oldest first. Only the pieces whose hashes differ are sent."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import NamedTuple

from lucos.actors import address
from lucos.actors.cargo import (
    PIECE_BYTES,
    PIECES_MAX,
    CargoResult,
    CargoStep,
    Content,
    Describe,
    Fill,
    Hash,
    Read,
    Step,
)
from lucos.actors.disks import LookUpImages
from lucos.actors.ports import HYPERVISOR
from lucos.common.clock import now_s
from lucos.common.errors import LucError, OperationFailed, Refused, Unreachable
from lucos.common.plain import amount, listed
from lucos.control.calls import call, call_each
from lucos.control.components import AgentComponents
from lucos.environments.cargo.messages import Close, Compare, Open, Write
from lucos.model.lifecycle import VolumeState
from lucos.model.vm.volume import seal_of
from lucos.resources.messages import VOLUME_MANAGER
from lucos.sites.cargo.channel import Channel, SiteSilent
from lucos.volumes.lineage import Lineage, Volume, display_name
from lucos.volumes.messages import ANSWER_S, CheckVolumes
from lucos.volumes.records import STORE_S, VOLUMES

TRIES, PAUSE_S, REPORT_S = 4, 5.0, 2.0
NO_DISK = "store"
"""In a step that reads an image."""

Progress = Callable[[str, str], Awaitable[None]]


class Load(NamedTuple):
    """The `versions` (`NUMBER` or `seal-ID`) of the volume `source`, and its data if `stopped`."""

    name: str
    source: str
    versions: Sequence[str]
    stopped: bool
    host: str = ""


class _Place(NamedTuple):
    host: str
    disk: str
    content: Content


class VolumeSender:
    def __init__(self, agent: AgentComponents, channel: Channel, load: Load, progress: Progress) -> None:
        self._agent, self._channel, self._load, self._progress = agent, channel, load, progress
        self._last_disk, self._last_seal = "", ""
        self._reported_s = 0.0
        self._failures = 0  # since the last piece has arrived

    async def send(self) -> str:
        """Returns the target's disk with the stopped data, if any. Either disk may move meanwhile."""
        while True:
            try:
                return await self._send()
            except SiteSilent:
                raise
            except LucError:
                self._failures += 1
                if self._failures >= TRIES:
                    raise
            await asyncio.sleep(PAUSE_S)

    async def _send(self) -> str:
        load, lineage = self._load, await self._reported()
        self._last_disk = self._last_seal = ""
        volume = lineage.find(load.source) or Volume(load.source, VolumeState.UNTRACKED)
        present = None if volume.why or volume.fresh else await self._present(lineage, volume)
        shape = await self._step(present, Describe(present.content)) if present else CargoResult(0)
        states = tuple(f"{load.source}@{it}" for it in load.versions)
        compare = Compare(load.name, load.source, states, shape.size_bytes)
        missing = (await self._channel.ask(compare)).missing if states else ()
        wanted = {
            it: await self._locate(lineage, volume, it) for at, it in enumerate(states) if at in missing
        }
        largest = max((shape, *(it for _, it in wanted.values())), key=lambda it: it.size_bytes)
        for state, (place, about) in wanted.items():
            what = f"checkpoint {states.index(state) + 1} of {len(states)}"
            close = await self._copy(place, largest, what, current=largest is shape)
            seal = lineage.seals.get(seal_of(state))
            await self._channel.ask(close(about.nvram, state, bool(seal and seal.standalone), about.damaged))
        if not (load.stopped and present):
            return ""
        close = await self._copy(present, shape, "its data", current=True)
        await self._channel.ask(close(shape.nvram, "", False, shape.damaged))
        now = (await self._reported()).current or volume
        if _data_of(now) != _data_of(volume):
            raise Refused(f"{display_name(load.name)} has changed during its copy", hint="try again")
        return self._last_disk

    async def _reported(self) -> Lineage:
        """The record after its hosts have updated it."""
        agent, name = self._agent, self._load.name
        before = await VOLUMES.get(agent, f"{name}/") or Lineage(name, "")
        hosts = {host for it in before.volumes for host in it.hosts}.intersection(agent.present())
        await call_each(agent, sorted(hosts), VOLUME_MANAGER, partial(CheckVolumes, names=(name,)), ANSWER_S)
        return await VOLUMES.get(agent, f"{name}/") or before

    async def _present(self, lineage: Lineage, volume: Volume) -> _Place | None:
        """Where the newest data is; None for a disk that was never used."""
        name, hint = lineage.name, "luc disk ls shows its state"
        in_use = self._load.stopped and volume.hosts and not volume.is_closed
        if in_use or lineage.busy or volume.reverting or volume.recovering:
            raise Refused(f"{display_name(name)} is in use, or is being restored", hint=hint)
        if volume.hosts:
            return _Place(volume.hosts[0], _disk_of(volume), Content())
        found = await call(self._agent, HYPERVISOR, partial(LookUpImages, names=(name,)), STORE_S)
        if found.error:
            raise Unreachable(found.error, hint="luc doctor checks the image store")
        image = found.images[name]
        if volume.state is VolumeState.LOST or image.open or image.version < volume.version:
            where = listed(volume.removed) or "a host that does not answer"
            raise Refused(f"the newest data of {display_name(name)} is on {where}", hint=hint)
        return _Place(self._agent.node, NO_DISK, Content(image=name)) if image.version else None

    async def _locate(self, lineage: Lineage, volume: Volume, state: str) -> tuple[_Place, CargoResult]:
        seal, image = seal_of(state), f"{lineage.image_of(volume)}@{state.partition('@')[2]}"
        disks = ((host, _disk_of(it)) for it in lineage.holders(seal) for host in it.hosts)
        places = [_Place(host, disk, Content(seal)) for host, disk in disks if host in self._agent.present()]
        failures = []
        for place in (*places, _Place(self._agent.node, NO_DISK, Content(image=image))):
            try:
                return place, await self._step(place, Describe(place.content))
            except LucError as error:
                failures.append(error.message)
        why = f"a checkpoint of {display_name(lineage.name)} cannot be read: {failures[0]}"
        raise Refused(why, hint="luc disk ls shows its hosts; luc checkpoint rm gives it up")

    async def _copy(self, place: _Place, shape: CargoResult, what: str, *, current: bool) -> partial[Close]:
        load, token, size_bytes = self._load, secrets.token_hex(8), shape.size_bytes
        request = Open(
            load.name, load.source, size_bytes, shape.chunk_bytes, current, token, load.host, self._last_disk
        )
        disk, first = (await self._channel.ask(request)).disk, 0
        since = self._last_seal if disk == self._last_disk and not place.content.image else ""
        while hashes := (await self._step(place, Hash(place.content, size_bytes, first, since))).hashes:
            await self._report(what, first, size_bytes)
            receipt = await self._channel.ask(Write(load.name, disk, Fill(token, hashes)))
            missing = sorted(hashes.keys() & receipt.missing)
            for at in range(0, len(missing), PIECES_MAX):
                await self._report(what, missing[at], size_bytes)
                some = {index: hashes[index] for index in missing[at : at + PIECES_MAX]}
                pieces = (await self._step(place, Read(place.content, size_bytes, tuple(some)))).pieces
                if (await self._channel.ask(Write(load.name, disk, Fill(token, some, pieces)))).missing:
                    why = f"the copy of {display_name(load.name)} differs from its original"
                    raise OperationFailed(why, hint="luc doctor --all in both sites checks the drives")
                self._failures = 0
            first = max(hashes) + 1
        self._last_disk, self._last_seal = disk, place.content.seal
        return partial(Close, load.name, disk, token)

    async def _report(self, what: str, index: int, size_bytes: int) -> None:
        if now_s() >= self._reported_s + REPORT_S:
            self._reported_s, done_pct = now_s(), 100 * index * PIECE_BYTES // size_bytes
            await self._progress(self._load.name, f"copying {what}: {done_pct} % of {amount(size_bytes)}")

    async def _step(self, place: _Place, step: Step) -> CargoResult:
        order = partial(CargoStep, disk=place.disk, step=step)
        ask = partial(call, self._agent, address(place.host, VOLUME_MANAGER), order, STORE_S)
        try:
            return await ask()
        except OperationFailed:  # its host closes an unused disk at any time
            return await ask()


def _disk_of(volume: Volume) -> str:
    """A failed start leaves the former name."""
    return volume.former if volume.is_closed and volume.former else volume.disk


def _data_of(volume: Volume) -> object:
    return volume.id, volume.state, volume.disk, volume.version, volume.origin, volume.reverting
