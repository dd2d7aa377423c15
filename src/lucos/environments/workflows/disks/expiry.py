"""Deletes volumes from the trash when their retention ends, after a warning event.

Wall-clock time is not used. A host adds an hour to a record that it has seen unchanged for an hour. So
neither a wrong clock nor concurrent counting on several hosts deletes a volume early.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf

from msgspec.structs import replace

from lucos.actors import perform
from lucos.common.errors import LucError
from lucos.common.plain import lasted, listed
from lucos.environments.context import TrackerContext
from lucos.environments.records import checkpoints
from lucos.environments.records.undo_log import Undo, drop_undo, read_undos
from lucos.environments.workflows.disks.promotion import Promoter
from lucos.environments.workflows.disks.trash import delete_volumes
from lucos.model.events import EventKind
from lucos.model.lifecycle import VolumeState
from lucos.registry.client import update
from lucos.volumes.lineage import Lineage, Volume, Why, display_name
from lucos.volumes.memories import delete_orphans
from lucos.volumes.records import change, finish_tasks, look_up, read_lineages, release_pins
from lucos.volumes.settings import VolumeSettings
from lucos.volumes.transfers import notify

STEP_S = 3600.0
TEND_S = 600.0
"""Interval at which one host of the cluster scans all volume records."""
WARNING_SHARE = 1 / 14


class Expiry:
    """Expires volumes in the trash, and undo records. Runs in the environments tracker."""

    def __init__(self, ctx: TrackerContext, settings: VolumeSettings) -> None:
        self._ctx = ctx
        self._settings = settings
        self._promoter = Promoter(ctx)
        self._seen: dict[str, tuple[float, float]] = {}  # `_trash_key` or key -> its `kept_s`, since when
        self._busy = False

    async def tend(self, full: str, spared: frozenset[str]) -> None:
        """Run one expiry pass; see `TendVolumes`."""
        if self._busy:
            return
        self._busy = True
        with suppress(LucError):  # the next pass retries
            await self._tend(full, spared)
        with suppress(LucError):
            await release_pins(self._ctx.calls)
        self._busy = False

    async def _tend(self, full: str, spared: frozenset[str]) -> None:
        calls = self._ctx.calls
        lineages, undos = await read_lineages(calls), await read_undos(calls)
        if not full:
            perform(self._promoter.tend(lineages))
        with suppress(LucError):
            await delete_orphans(calls, lineages)
        trashed = [
            (name, v) for name, each in lineages.items() for v in each.trash if v.state is VolumeState.ASIDE
        ]
        known = {*undos, *(_trash_key(volume) for _, volume in trashed)}
        self._seen = {key: seen for key, seen in self._seen.items() if key in known}
        for lineage in (each for each in lineages.values() if each.tasks):
            with suppress(LucError):  # others must not wait for it
                await finish_tasks(calls, lineage)
        for key, undo in undos.items():
            if self._is_due(key, undo.kept_s):
                await self._age_undo(key, undo)
        if not trashed:
            return
        needed = await checkpoints.needed_volumes(calls)
        store_full = any(v.undoable for _, v in trashed) and (await look_up(calls, ())).full
        to_delete: dict[str, list[str]] = {}
        for name, volume in trashed:
            if volume.id in needed or self._settings.limit_s(volume) == inf:
                continue
            if _is_needed(lineages[name], volume) or lineages[name].dependents(volume):
                continue
            disk = lineages[name].disk_on(volume, full)
            crowded = (disk and disk not in spared) or (store_full and volume.stored)
            if crowded and volume.undoable and not volume.wanted:
                why = "to free space"
            elif self._is_due(_trash_key(volume), volume.kept_s) and await self._age(name, volume):
                why = f"after {lasted(volume.kept_s + STEP_S)}"
            else:
                continue
            text = f"{volume.id}, once {display_name(name)}, is deleted {why}"
            self._ctx.world.emit(EventKind.VOLUME_DELETED, name, text, id=volume.id)
            to_delete.setdefault(name, []).append(volume.id)
        await delete_volumes(self._ctx, to_delete)
        for lineage in lineages.values():
            if any(volume.state is not VolumeState.ASIDE for volume in lineage.trash):
                notify(self._ctx.world, lineage)

    def _is_due(self, key: str, kept_s: float) -> bool:
        now_s = self._ctx.world.now_s()
        if self._seen.get(key, (-1.0, 0.0))[0] != kept_s:
            self._seen[key] = kept_s, now_s
        return now_s >= self._seen[key][1] + STEP_S

    async def _age(self, name: str, volume: Volume) -> bool:
        """Add `STEP_S` to a volume's time in the trash. Returns whether its retention has ended."""
        limit_s, kept_s = self._settings.limit_s(volume), volume.kept_s + STEP_S
        if volume.warned and kept_s >= limit_s:
            return True
        warned = kept_s + STEP_S >= limit_s or kept_s >= (1 - WARNING_SHARE) * limit_s

        def older(lineage: Lineage) -> Lineage:
            now = lineage.find(volume.id)
            if now is None or (now.state, now.kept_s) != (volume.state, volume.kept_s):
                return lineage
            return lineage.put(
                replace(now, kept_s=kept_s, warned=warned, wanted=now.wanted and not now.kept_s)
            )

        await change(self._ctx.calls, name, older)
        self._is_due(_trash_key(volume), kept_s)
        if warned and not volume.warned:
            left = lasted(max(limit_s - kept_s, STEP_S))
            back = f"if {listed(volume.removed)} joins again, " if volume.removed else ""
            keep = f"{back}luc trash restore disk {volume.id} keeps it"
            text = f"{volume.id}, once {display_name(name)}, expires in {left}; {keep}"
            self._ctx.world.emit(EventKind.VOLUME_EXPIRING, name, text, id=volume.id)
        return False

    async def _age_undo(self, key: str, undo: Undo) -> None:
        kept_s = undo.kept_s + STEP_S
        if kept_s >= self._settings.undo_s:
            await drop_undo(self._ctx.calls, key)
        else:
            await update(self._ctx.calls, key, Undo, partial(_older, undo.kept_s, kept_s))
            self._is_due(key, kept_s)


def _is_needed(lineage: Lineage, volume: Volume) -> bool:
    """Whether a superseded disk may be the best remaining copy, or hold data that a migrated disk lacks."""
    if volume.why is not Why.LOST:
        return False
    others = (v for v in lineage.volumes if v.partial and v.hosts and v.state is not VolumeState.DELETED)
    moved_on = (
        bool(volume.hosts)
        and not volume.partial
        and any(volume.disk in (other.disk, other.former) for other in others)
    )
    return moved_on or (lineage.current is not None and lineage.current.state is VolumeState.LOST)


def _trash_key(volume: Volume) -> str:
    """The key of one stay in the trash. The count restarts if a volume is recovered and trashed again."""
    return f"{volume.id} {volume.undo}"


def _older(seen_s: float, kept_s: float, undo: Undo | None) -> Undo | None:
    return replace(undo, kept_s=kept_s) if undo and undo.kept_s == seen_s else undo
