"""The observer of a campaign reads the ticks that every guest prints, on whichever host it runs.

It reads the console logs from outside, so network cuts do not affect it. A guest prints a counter and its
boot id four times a second, which exposes two instances of one VM that run at the same time. What guests say
about their disks goes to a `Ledger`.
"""

from __future__ import annotations

import os
import re
import struct
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, NamedTuple

from lucos.model.vm.data_disk import OF_DISK

TICK_S = 0.25
POLL_S = 0.05
_TICK = re.compile(r"^tick (\d+) uptime=[\d.]+ boot=([0-9a-f-]{36})\r?$")

FIRST_BYTE, BLOCK_BYTES, BLOCKS, STRIDE = 48 << 20, 512, 32768, 257
_LINE = re.compile(r"(found|flushed|damaged) (\S+) (\d+)((?: \d+(?::\d+)?)*)\r?")

Blocks = dict[int, int]
"""Maps each session's tag to the number of its last block."""


class Stamp(NamedTuple):
    """One tick that a guest printed; `at_s` is Unix time."""

    at_s: float
    host: str
    boot: str
    number: int


def _longest_gap_s(times_s: Iterable[float], since_s: float) -> float:
    heard = [since_s, *(at_s for at_s in times_s if at_s > since_s), time.time()]
    return max(later - sooner for sooner, later in pairwise(heard))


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


class Observer:
    """`consoles` maps hosts to their console folders. `ran_twice` describes each time a VM ran twice."""

    def __init__(self, consoles: Mapping[str, Path], vms: Iterable[str]) -> None:
        self.ran_twice: list[str] = []
        self.ledger = Ledger()
        self._consoles = consoles
        self._stamps: dict[str, list[Stamp]] = {vm: [] for vm in vms}
        self._counted: set[tuple[str, str, int]] = set()
        self._flushes_s: dict[str, list[float]] = {vm: [] for vm in self._stamps}
        self._read: dict[Path, tuple[int, bytes]] = {}
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._listen, name="observer", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._over.set()
        self._thread.join()

    def last(self, vm: str) -> Stamp | None:
        """The guest's latest tick."""
        stamps = self._stamps[vm]
        return stamps[-1] if stamps else None

    def began_s(self, vm: str, boot: str) -> float:
        """When the guest printed the first tick of that boot, in Unix time."""
        return next(stamp.at_s for stamp in self._stamps[vm] if stamp.boot == boot)

    def silence_s(self, vm: str, since_s: float) -> float:
        """The longest time since `since_s` without a tick, beyond the usual pause between two."""
        return max(0.0, self.tick_gap_s(vm, since_s) - 2 * TICK_S)

    def tick_gap_s(self, vm: str, since_s: float) -> float:
        """The longest time between two ticks since `since_s`. Ticks do not wait for a disk."""
        return _longest_gap_s((stamp.at_s for stamp in self._stamps[vm]), since_s)

    def flush_gap_s(self, vm: str, since_s: float) -> float:
        """The longest time between two flushed blocks since `since_s`."""
        return _longest_gap_s(self._flushes_s[vm], since_s)

    def _listen(self) -> None:
        while not self._over.wait(POLL_S):
            now_s = time.time()
            for vm in self._stamps:
                found = []
                for host, folder in self._consoles.items():
                    for line in self._new(folder / f"{vm}.log"):
                        if tick := _TICK.match(line):
                            found.append(Stamp(now_s, host, tick[2], int(tick[1])))
                        else:
                            self.ledger.hear(vm, host, line, now_s)
                            if line.startswith("flushed "):
                                self._flushes_s[vm].append(now_s)
                # Ticks read in one poll have the same time, so order them by number.
                for stamp in sorted(found, key=lambda stamp: stamp.number):
                    self._judge(vm, stamp)
                    self._stamps[vm].append(stamp)

    def _new(self, log: Path) -> list[str]:
        at, rest = self._read.get(log, (0, b""))
        try:
            with log.open("rb") as file:
                if file.seek(0, os.SEEK_END) < at:  # the log was truncated
                    at, rest = 0, b""
                file.seek(at)
                output = file.read()
        except FileNotFoundError:
            self._read.pop(log, None)
            return []
        if not output:
            return []
        *lines, rest = (rest + output).split(b"\n")
        self._read[log] = at + len(output), rest
        return [line.decode(errors="replace") for line in lines]

    def _judge(self, vm: str, stamp: Stamp) -> None:
        """Record a double run if a number comes twice within a boot, or if an earlier boot returns.

        Numbers need not grow: the last tick on the host that a guest has left may be read after the next one.
        """
        output, again = self._stamps[vm], (vm, stamp.boot, stamp.number) in self._counted
        self._counted.add((vm, stamp.boot, stamp.number))
        if not output:
            return
        last = output[-1]
        if stamp.boot != last.boot:
            again = any(earlier.boot == stamp.boot for earlier in output)
        if again:
            self.ran_twice.append(
                f"{vm} said {stamp.number} of boot {stamp.boot[:8]} on {stamp.host} after "
                f"{last.number} of {last.boot[:8]} on {last.host}"
            )
