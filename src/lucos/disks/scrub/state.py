"""The progress and the results of scrubs, in the folder of a disk or replica."""

from __future__ import annotations

import os
import time
from pathlib import Path

import msgspec

from lucos.actors.disks import ScrubStatus
from lucos.common.atomic_files import write_durably
from lucos.common.plain import counted
from lucos.disks.mirrors.local.chain import Chain
from lucos.model.ready import ready

FILE = "scrub.json"
REQUESTED = "scrub.requested"
"""Marker file: a user has asked for a scrub. It is empty, or contains `OVERWRITE`."""
OVERWRITE = b"overwrite the replica"
DAY_S = 86_400.0


class Pass(msgspec.Struct):
    """One scrub, which has read the chunks before `cursor`. `problem` is that of the first damaged chunk."""

    chunks: int = 1
    cursor: int = 0
    damaged_chunks: int = 0
    repaired_chunks: int = 0
    problem: str = ""
    needs_replica: bool = False
    """Some of the damage cannot be seen without the replica."""
    uncompared: bool = False
    ended_s: float = 0.0
    overwrite_replica: bool = False


@ready
class ScrubState(msgspec.Struct):
    """The seals `summed` have checksums, and those in `summing` have them before `sum_cursor`.

    `seen_s` is the Unix time of the first step. `failures` counts the replica's since its last answer.
    """

    seen_s: float = 0.0
    running: Pass | None = None
    last: Pass = msgspec.field(default_factory=Pass)
    failures: int = 0
    error: str = ""
    summed: frozenset[str] = frozenset()
    summing: frozenset[str] = frozenset()
    sum_cursor: int = 0

    def is_due(self, period_s: float) -> bool:
        """The first scrub on a host comes early, or a VM that often migrates would get none."""
        since_s, wait_s = (self.last.ended_s, period_s) if self.last.ended_s else (self.seen_s, DAY_S)
        return bool(period_s) and abs(time.time() - since_s) >= wait_s

    def finish(self, done: Pass) -> None:
        if done.uncompared and self.last.needs_replica:
            done.needs_replica = True
            if not done.damaged_chunks:
                done.damaged_chunks, done.problem = self.last.damaged_chunks, self.last.problem
        done.ended_s, self.last, self.running, self.failures = time.time(), done, None, 0


def load(folder: Path) -> ScrubState:
    try:
        return msgspec.json.decode((folder / FILE).read_bytes(), type=ScrubState)
    except (OSError, msgspec.MsgspecError, UnicodeError):
        return ScrubState()


def save(folder: Path, state: ScrubState) -> None:
    write_durably(folder / FILE, msgspec.json.encode(state))


def scrub_status(folder: Path, chain: Chain) -> ScrubStatus:
    requested, state = os.path.exists(folder / REQUESTED), load(folder)
    running, last = state.running, state.last
    progress = "queued" if requested else f"{100 * running.cursor // running.chunks} %" if running else ""
    if progress and state.error:
        progress += f", but {state.error}"
    damage = running.problem if running else ""
    if last.damaged_chunks:
        damage = f"{last.problem} ({counted(last.damaged_chunks, 'chunk')} in all)"
    damaged = sorted(chain.lasting & chain.damage.keys())
    if chain.damage and not damage:
        where = counted(len(damaged), "checkpoint") if damaged else "its data"
        damage = f"an earlier scrub has found damage in {where}"
    return ScrubStatus(last.ended_s, progress, damage, last.repaired_chunks, last.uncompared, tuple(damaged))
