"""The numbered blocks that guests with the workload `blocks` have flushed; see images/guest/blocks.c."""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from itertools import pairwise
from typing import BinaryIO

from lucos.model.vm.data_disk import OF_DISK

FIRST_BYTE, BLOCK_BYTES, BLOCKS, STRIDE = 48 << 20, 512, 32768, 257
_LINE = re.compile(r"(found|flushed|damaged) (\S+) (\d+)((?: \d+(?::\d+)?)*)\r?")

Blocks = dict[int, int]
"""Maps each session's tag to the number of its last block."""


def lacking(blocks: Blocks, wanted: Blocks) -> Blocks:
    """The entries of `wanted` for which `blocks` is missing blocks."""
    return {tag: last for tag, last in wanted.items() if blocks.get(tag, 0) < last}


def read_blocks(disk: BinaryIO) -> Blocks:
    """Read the numbered blocks of a raw disk, up to the first missing block."""
    found = {}
    for number in range(1, BLOCKS):
        disk.seek(FIRST_BYTE + number * STRIDE % BLOCKS * BLOCK_BYTES)
        block = disk.read(BLOCK_BYTES)
        if block != (struct.pack("<I", number) + block[4:8]) * (BLOCK_BYTES // 8):
            break
        found[int.from_bytes(block[4:8], "little")] = number
    return found


@dataclass
class Session:
    """A guest's use of a disk, from its boot or from when it got the disk. Times are Unix time."""

    tag: int
    host: str
    began_s: float
    found: Blocks
    last: int = 0
    last_s: float = 0.0

    @property
    def blocks(self) -> Blocks:
        return self.found | ({self.tag: self.last} if self.last else {})


@dataclass(frozen=True)
class Setback:
    """Data loss: the session `after` found its disk without some blocks of the session `before`."""

    volume: str
    before: Session
    after: Session

    def __str__(self) -> str:
        shared = (min(last, self.after.found.get(tag, 0)) for tag, last in self.before.blocks.items())
        return (
            f"{self.volume} went back in time on {self.after.host}: it has {max(shared, default=0)} of the "
            f"{max(self.before.blocks.values())} blocks that it had on {self.before.host}"
        )


class Ledger:
    """Records guests' flushes in `sessions`, by volume name. One thread may call `hear` while others read."""

    def __init__(self) -> None:
        self.sessions: dict[str, list[Session]] = {}
        self.damaged: list[str] = []

    def hear(self, vm: str, host: str, line: str, now_s: float) -> None:
        if (match := _LINE.fullmatch(line)) is None:
            return
        verb, disk, number, rest = match[1], match[2], int(match[3]), match[4].split()
        volume = vm if disk == "-" else disk + OF_DISK
        if verb == "damaged":
            if (text := f"block {number} of {volume} changed while {vm} ran on {host}") not in self.damaged:
                self.damaged.append(text)
        elif verb == "found":
            found = {int(tag): int(last or 0) for tag, _, last in (run.partition(":") for run in rest)}
            self.sessions.setdefault(volume, []).append(Session(number, host, now_s, found))
        else:
            for session in self.sessions.get(volume, ()):
                if session.tag == number and rest and rest[0].isdecimal():
                    session.last, session.last_s, session.host = max(session.last, int(rest[0])), now_s, host

    def latest(self, volume: str) -> Session | None:
        sessions = self.sessions.get(volume)
        return sessions[-1] if sessions else None

    def flushed(self, volume: str) -> Blocks:
        """All blocks that guests have ever flushed to a volume of this name."""
        return {session.tag: session.last for session in self.sessions.get(volume, ()) if session.last}

    def setbacks(self) -> list[Setback]:
        return [
            Setback(volume, before, after)
            for volume, sessions in [*self.sessions.items()]
            for before, after in pairwise(sessions)
            if lacking(after.found, before.blocks)
        ]
