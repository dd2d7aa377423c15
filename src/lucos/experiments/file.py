"""The tables of an experiment file. All other tables describe the fleet, as in a VE file."""

from __future__ import annotations

import re
from fnmatch import fnmatchcase
from typing import Annotated, Any, Literal
from zlib import crc32

import msgspec
from msgspec import Meta

from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Vjob, VmSpec
from lucos.model.ve.fleet import Fleet
from lucos.resources.schedulers.strategies import SchedulerSettings
from lucos.simulator.inputs import scenario_files

RUNS_MAX = 1000
Value = bool | int | float | str
Name = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z][\w-]{0,39}\Z",
        description="a name of letters, digits, _ and -",
        examples=["storm"],
    ),
]
Seconds = Annotated[float, Meta(ge=0, le=604_800)]
Count = Annotated[int, Meta(ge=1, le=1000)]


class About(msgspec.Struct, frozen=True):
    name: Name
    description: str = ""
    repeat: Count = 1


class Hosts(msgspec.Struct, frozen=True):
    """The hosts of a lab or of the simulator. Without `link_mibps` a lab's links have no limit."""

    count: Annotated[int, Meta(ge=1, le=10_000)] = 4
    cpus: Annotated[float, Meta(gt=0, le=4096)] = 0.5
    memory_mib: Annotated[int, Meta(ge=64)] = 1024
    link_mibps: Annotated[float, Meta(ge=0, le=100_000)] = 0.0
    post_copy: bool = False
    overcommit: Annotated[float, Meta(ge=1, le=100)] = 1.0

    @property
    def names(self) -> list[str]:
        return [f"h{number + 1}" for number in range(self.count)]


class Step(msgspec.Struct, frozen=True):
    do: Literal[
        "deploy",
        "submit",
        "exec",
        "load",
        "migrate",
        "checkpoint",
        "suspend",
        "resume",
        "wait",
        "drain",
        "fault",
        "local",
    ]
    name: Name = ""
    background: bool = False
    timeout_s: Seconds = 600.0
    vms: str = "*"
    count: Count | None = None
    command: str = ""
    simulated_s: Seconds | None = None
    workload: str = ""
    to: str = ""
    at_once: Annotated[int, Meta(ge=1, le=32)] = 1
    memory: bool = False
    until: Literal["running", "relieved", "finished"] | None = None
    for_s: Seconds = 0.0
    hosts: str = ""
    kind: Literal["host killed", "agent killed", "host cut off"] = "host killed"


EVERY_STEP = ("do", "name", "background", "timeout_s")
STEP_FIELDS: dict[str, tuple[tuple[str, ...], tuple[str, ...]]] = {
    # Each step's required fields and optional fields.
    "deploy": ((), ()),
    "submit": ((), ("count",)),
    "exec": (("command",), ("vms", "simulated_s")),
    "load": (("workload",), ("vms", "count")),
    "migrate": ((), ("vms", "count", "to", "at_once")),
    "checkpoint": ((), ("memory",)),
    "suspend": ((), ()),
    "resume": ((), ()),
    "wait": ((), ("for_s", "until", "command", "vms", "simulated_s")),
    "drain": (("hosts",), ()),
    "fault": (("kind", "hosts"), ("for_s",)),
    "local": (("command",), ()),
}


class Published(msgspec.Struct, frozen=True):
    """A published result, compared with `figure` in the combinations `of`, divided by `over` if given."""

    claim: str
    source: Annotated[str, Meta(min_length=1)]
    figure: str
    value: float | None = None
    of: dict[str, Value] = {}
    over: dict[str, Value] = {}


class Model(FleetSettings, frozen=True):
    """The simulated hypervisor, with the memory that `dirty:` rewrites in the mini guest."""

    dirty_set_mib: Annotated[float, Meta(ge=0, le=1e9)] = 16.0


class Tables(msgspec.Struct, frozen=True):
    experiment: About
    step: Annotated[tuple[Step, ...], Meta(max_length=1000)] = ()
    hosts: Hosts | None = None
    scheduler: SchedulerSettings = SchedulerSettings("none")
    hypervisor: Model = Model()
    published: tuple[Published, ...] = ()


class Run(msgspec.Struct, frozen=True):
    """One repetition of one combination. It has a `fleet`, or `vjobs`, or only local steps.

    `settings` is what all runs in one folder of results have in common. Local steps run in `directory`.
    """

    keys: dict[str, Value]
    seed: int
    tables: Tables
    settings: dict[str, Any]
    directory: str
    fleet: Fleet | None = None
    vjobs: tuple[Vjob, ...] = ()

    @property
    def name(self) -> str:
        return self.tables.experiment.name

    @property
    def folder(self) -> str:
        return folder_of(self.keys, self.seed)

    @property
    def hosts(self) -> Hosts:
        return self.tables.hosts or Hosts()

    @property
    def vms(self) -> tuple[VmSpec, ...]:
        """The VMs that must run at the same time."""
        return self.fleet.ve.vms if self.fleet else self.vjobs[0].vms if self.vjobs else ()

    @property
    def spared(self) -> list[str]:
        """The hosts that no fault hits. The experiment sends its requests to the first."""
        hit = [step.hosts for step in self.tables.step if step.do == "fault"]
        return [name for name in self.hosts.names if not any(fnmatchcase(name, hosts) for hosts in hit)]


def folder_of(keys: dict[str, Value], seed: int) -> str:
    """A run's folder. Values that are long or unsafe in a file name are shortened and get a checksum."""
    short: dict[str, Value] = {}
    for key, value in keys.items():
        text = str(value)
        short[key] = (
            text if re.fullmatch(r"[a-z0-9.]{1,20}", text) else f"{text[:12]}-{crc32(text.encode()):08x}"
        )
    return scenario_files.folder_of(short, seed)


def label_of(keys: dict[str, Value]) -> str:
    return ", ".join(f"{key} = {value}" for key, value in keys.items())
