"""The agent's health probes, and the host condition that each measurement indicates.

Each `judge_` function gets the current condition as `now`, and applies hysteresis. A value near a threshold
therefore does not make a condition flap.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import msgspec

from lucos.actors import Reminder
from lucos.common.plain import amount, lasted
from lucos.model.conditions import Condition, ConditionKind, low_bytes, spare_bytes
from lucos.model.vm.pools import DEFAULT_POOL, PoolRow
from lucos.model.vm.redundancy import Redundancy

PROBE_S = 5.0
RECOVERED = 1.25
"""A shortage ends when this multiple of its threshold is free again."""
INODES_LOW = 10_000
MEMORY_LOW_BYTES, MEMORY_OUT_BYTES = 512 << 20, 128 << 20
STALLED_PCT = 20.0
SLOW_S = 0.5
"""Half of etcd's election timeout."""
CLOCK_OFF_S = 10.0
SET_CLOCK = "date; timedatectl set-ntp true, which needs the package systemd-timesyncd or chrony"
FLAPS, FLAPS_S = 3, 300.0


class Space(msgspec.Struct, frozen=True):
    """Usage of the drive with `folder`. `size_bytes` excludes root's reserve. `guests`: it holds VM disks."""

    folder: str
    free_bytes: int
    size_bytes: int
    guests: bool = False
    free_inodes: int = 0
    inodes: int = 0  # 0 where the file system has no limit


class Unwritable(msgspec.Struct, frozen=True):
    """A folder that rejects writes. `vital`: no VM can start without it. `guests`: it holds VM disks."""

    folder: str
    why: str
    vital: bool
    guests: bool = False


class Memory(msgspec.Struct, frozen=True):
    """Memory without huge pages. `stalled_pct`: how much of the last 10 s tasks waited for it (PSI)."""

    free_bytes: int
    size_bytes: int
    stalled_pct: float = 0.0
    overcommitted: bool = False


class MemoryMarks(NamedTuple):
    """The free memory below which a host warns, takes no new VMs, and sends VMs away."""

    low_bytes: int
    closes_bytes: int
    evicts_bytes: int
    stalls_bytes: int  # as `evicts_bytes`, while tasks stall


class Flush(msgspec.Struct, frozen=True):
    """The latency of a small synchronous write to the registry's `folder`, or its elapsed time if pending."""

    folder: str
    took_s: float


class Probed(Reminder, frozen=True):
    """Probe results, sent to the host actor every `PROBE_S`.

    `ahead_s`: how far the local clock is ahead of each other host's clock.
    `link_losses`: how often each network device has lost its link since boot.
    """

    drives: tuple[Space, ...] = ()
    unwritable: tuple[Unwritable, ...] = ()
    memory: Memory | None = None
    flush: Flush | None = None
    ahead_s: dict[str, float] = {}
    link_losses: dict[str, int] = {}
    redundancy: Redundancy = Redundancy()


def severity(condition: Condition | None) -> int:
    return 1 + condition.closes + condition.evicts if condition else 0


def _worst(found: Iterable[Condition | None]) -> Condition | None:
    return max(found, key=severity, default=None)


def judge_drives(drives: Iterable[Space], now: Condition | None = None) -> Condition | None:
    return _worst(_judge_drive(drive, severity(now)) for drive in drives)


def _judge_drive(drive: Space, had: int) -> Condition | None:
    folder, free, spare = drive.folder, drive.free_bytes, spare_bytes(drive.size_bytes)
    closes = free < spare * (RECOVERED if had >= 2 else 1)
    if not closes and drive.free_inodes < min(drive.inodes // 100, INODES_LOW) * (2 if had >= 2 else 1):
        text, fix = f"{folder} has inodes for only {drive.free_inodes} more files", f"df -i {folder}"
        return Condition(ConditionKind.DISK, text, f"{fix}; delete files on that drive", closes=True)
    if free >= low_bytes(drive.size_bytes) * (RECOVERED if had else 1):
        return None
    text = f"only {amount(free)} of {amount(drive.size_bytes)} are free in {folder}"
    fix = "luc image gc; luc trash ls and du -x on that drive show what else can go"
    evicts = drive.guests and free < (spare if had >= 3 else spare / 2)
    return Condition(ConditionKind.DISK, text, fix, closes, evicts)


def judge_pools(node: str, pools: Iterable[PoolRow], now: Condition | None = None) -> Condition | None:
    """A pool's trouble never closes the host, as its other pools work."""
    found: dict[str, str] = {}
    for pool in pools:
        name, low = pool.name, low_bytes(pool.size_bytes) * (RECOVERED if now else 1)
        if pool.problem:
            fix = f"repair and mount {pool.path}; luc pool rm {name} --host {node} --force gives it up"
            found[f"the pool {name} {pool.problem}"] = fix
        elif name != DEFAULT_POOL and pool.free_bytes < low:
            text = f"only {amount(pool.free_bytes)} of {amount(pool.size_bytes)} are free in the pool {name}"
            found[text] = f"luc pool show {name} lists its disks; luc migrate or luc set --pool moves one"
        elif stuck := next((disk for disk in pool.disks if disk.error), None):
            text = f"{stuck.volume} cannot move to the pool {stuck.moving_to}: {stuck.error}"
            found[text] = f"luc pool show {name}"
    return Condition(ConditionKind.POOL, "; ".join(found), "; ".join(found.values())) if found else None


def lack_bytes(drives: Iterable[Space]) -> int:
    """The bytes to free on the drive with VM disks before the host accepts VMs again."""
    lacks = (RECOVERED * spare_bytes(each.size_bytes) - each.free_bytes for each in drives if each.guests)
    return int(max((0, *lacks)))


def judge_writes(node: str, unwritable: Collection[Unwritable]) -> Condition | None:
    fix = f"dmesg says why; luc host drain {node} before you repair the drive and reboot"
    if any(each.guests for each in unwritable):
        fix = "dmesg says why; its VMs cannot move: luc stop them, then repair the drive and reboot"
    return _worst(
        Condition(ConditionKind.READ_ONLY, f"{each.folder} takes no writes ({each.why})", fix, each.vital)
        for each in unwritable
    )


def memory_marks(memory: Memory) -> MemoryMarks:
    """An overcommitted host acts early, because its guests can grow while a migration runs."""
    if not memory.overcommitted:
        return MemoryMarks(MEMORY_LOW_BYTES, MEMORY_OUT_BYTES, 0, MEMORY_OUT_BYTES)
    low = min(max(memory.size_bytes * 12 // 100, MEMORY_LOW_BYTES), 96 << 30)
    return MemoryMarks(low, low * 3 // 4, low // 2, 2 * low)


def judge_memory(memory: Memory | None, now: Condition | None = None) -> Condition | None:
    if memory is None:
        return None
    free, had, marks = memory.free_bytes, severity(now), memory_marks(memory)
    # A thrashing page cache counts as free. With much free memory, only one cgroup stalls at its own limit.
    stalls = memory.stalled_pct >= STALLED_PCT and free < marks.stalls_bytes
    evicts = stalls or free < (marks.closes_bytes if had >= 3 else marks.evicts_bytes)
    closes = evicts or free < min(marks.closes_bytes * (2 if had >= 2 else 1), marks.low_bytes)
    if not closes and free >= marks.low_bytes * (RECOVERED if had else 1):
        return None
    text = f"only {amount(free)} of {amount(memory.size_bytes)} of memory are free"
    if stalls:
        text += f", and programs wait for memory {memory.stalled_pct:.0f} % of the time"
    fix = "ps -eo rss,comm --sort=-rss shows what takes it; luc migrate moves a VM away"
    return Condition(ConditionKind.MEMORY, text, fix, closes, evicts)


def judge_flush(flush: Flush | None, now: Condition | None = None) -> Condition | None:
    if flush is None or flush.took_s < (SLOW_S / 2 if now else SLOW_S):
        return None
    text = f"the registry's drive needs {flush.took_s:.1f} s for a write, so leases may end"
    fix = f"vmstat -d 1 shows its load; move busy VMs away, or mount a faster drive at {flush.folder}"
    return Condition(ConditionKind.SLOW_DRIVE, text, fix)


def judge_clock(ahead_s: Mapping[str, float], now: Condition | None = None) -> Condition | None:
    """Report a clock that differs from the majority of the other hosts. With two hosts, both report it."""
    mark_s = CLOCK_OFF_S / 2 if now else CLOCK_OFF_S
    for sign, word in ((1, "ahead of"), (-1, "behind")):
        off = sorted((sign * by_s, host) for host, by_s in ahead_s.items() if sign * by_s >= mark_s)
        if 2 * len(off) > len(ahead_s):
            by_s, host = off[len(off) // 2]
            whom = host if len(off) == 1 else f"{len(off)} other hosts"
            text = f"its clock is {lasted(by_s)} {word} {whom}"
            return Condition(ConditionKind.CLOCK, text, SET_CLOCK)
    return None


def judge_links(losses: Mapping[str, int], now: Condition | None = None) -> Condition | None:
    """Detect a flapping link. `losses` counts each device's link losses in the last `FLAPS_S`."""
    count, device = max(((count, device) for device, count in losses.items()), default=(0, ""))
    if count < (1 if now else FLAPS):
        return None
    text = f"{device} has lost its link {'once' if count == 1 else f'{count} times'} in {lasted(FLAPS_S)}"
    fix = f"journalctl -k -g {device}; check its cable, and its port of the switch"
    return Condition(ConditionKind.LINK, text, fix)
