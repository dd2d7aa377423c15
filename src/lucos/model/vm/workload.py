"""The grammar of guest workloads: `idle`, `cpu:PERCENT`, `dirty:MIB_PER_S`, `disk:MIB_PER_S`, `tick`,
`blocks`, `ping:PEER`, `talk:PEER[@SECONDS]` and a job, joined by `+`.

A job is a comma-separated list of steps, after which the guest stops. `work:SECONDS` consumes that much CPU
time on a full core, and `work:SECONDS@PERCENT` on part of a core. `rest:SECONDS` idles.
"""

from __future__ import annotations

import re
from functools import lru_cache

import msgspec

from lucos.common.errors import InputError

GRAMMAR = (
    "idle | cpu:PERCENT | dirty:MIB_PER_S | disk:MIB_PER_S | tick | blocks | ping:PEER | "
    "talk:PEER[@SECONDS], joined by + (for example tick+cpu:20), "
    "and jobs such as rest:5,work:60@25"
)
CPU_PCT_MAX = 100
DIRTY_MIB_PER_S_MAX = 10_000
DISK_MIB_PER_S_MAX = 100
# Workloads that take the name or address of another VM. They may appear once per peer.
_PEER = re.compile(r"(ping|(talk)):[A-Za-z0-9][A-Za-z0-9.:-]{0,99}(?(2)(@[1-9][0-9]?)?)")


_STEP = re.compile(r"(?:work:([1-9]\d{0,4})(?:@([1-9]\d?|100))?|rest:([1-9]\d{0,4}))", re.ASCII)


class Step(msgspec.Struct, frozen=True):
    """Consume `work_s` seconds of CPU time at `cpu_pct` of a core, or idle for `rest_s` seconds."""

    work_s: int = 0
    cpu_pct: int = 0
    rest_s: int = 0


class Workload(msgspec.Struct, frozen=True):
    """A guest's load: percent of one virtual CPU, MiB written per second, and whether it prints ticks.

    A guest with `steps` runs them in order and then ends; `cpu_pct` is then its highest demand.
    """

    cpu_pct: int = 0
    dirty_mib_per_s: int = 0
    tick: bool = False
    steps: tuple[Step, ...] = ()
    disk_mib_per_s: int = 0


def check_workload(text: str) -> None:
    """Raise `InputError` when `text` is not a workload."""
    parse_workload(text)


@lru_cache(maxsize=256)
def parse_workload(text: str) -> Workload:
    """The workload of `text`; raises `InputError` naming the part at fault."""
    found: dict[str, int] = {}
    steps: tuple[Step, ...] = ()
    for part in text.split("+"):
        if part.startswith(("work:", "rest:")):
            if steps:
                raise InputError(f"workload {text!r}: a guest has one job", hint=f"workloads are {GRAMMAR}")
            steps = tuple(_step(text, step) for step in part.split(","))
            continue
        kind, colon, amount = (part, "", "") if _PEER.fullmatch(part) else part.partition(":")
        highest = {"cpu": CPU_PCT_MAX, "dirty": DIRTY_MIB_PER_S_MAX, "disk": DISK_MIB_PER_S_MAX}.get(kind)
        if highest is None and (
            colon or (kind not in ("idle", "tick", "blocks") and not _PEER.fullmatch(kind))
        ):
            raise InputError(
                f"workload {text!r}: {part!r} is not a workload", hint=f"workloads are {GRAMMAR}"
            )
        if highest is not None and not (
            amount.isascii() and amount.isdigit() and len(amount) < 9 and 1 <= int(amount) <= highest
        ):
            raise InputError(
                f"workload {text!r}: {kind} needs a whole number from 1 to {highest}, not {amount!r}",
                hint=f"workloads are {GRAMMAR}",
            )
        if kind in found:
            raise InputError(f"workload {text!r}: {kind} is there twice")
        found[kind] = int(amount or 1)
    cpu_pct = max([found.get("cpu", 0), *(step.cpu_pct for step in steps)])
    return Workload(cpu_pct, found.get("dirty", 0), "tick" in found, steps, found.get("disk", 0))


def _step(workload: str, text: str) -> Step:
    found = _STEP.fullmatch(text)
    if found is None:
        raise InputError(
            f"workload {workload!r}: {text!r} is not a step of a job",
            hint="steps are work:SECONDS, work:SECONDS@PERCENT and rest:SECONDS, joined by commas",
        )
    work, cpu_pct, rest = found.groups()
    return Step(rest_s=int(rest)) if rest else Step(int(work), int(cpu_pct or 100))
