"""A policy's input (`State`) and output (`Decision`)."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import inf, isfinite
from pathlib import Path
from typing import Any, Literal, Protocol
from unicodedata import normalize

import msgspec

from lucos.common.errors import InputError
from lucos.common.spreadsheets import Numbers, table_in
from lucos.model import Constraint


class Host(msgspec.Struct, frozen=True):
    """A host that answered in this round.

    `name`: the host's name.
    `site`: the host's site.
    `cpu_pct`: the CPU capacity for the VMs of this state, in percent of a core; 0 while the host drains.
    `memory_mib`: the same for memory.
    `draining`: the host is being evacuated, and accepts no VM.
    `tags`: the tags set with `luc host tag`.
    `watts`: the power that the host draws; 0 if unknown.
    `watts_source`: `bmc`, `rapl` (CPU and memory only) or `model` (not measured); empty if unknown.
    """

    name: str
    site: str = ""
    cpu_pct: float = 0.0
    memory_mib: float = 0.0
    draining: bool = False
    tags: tuple[str, ...] = ()
    watts: float = 0.0
    watts_source: str = ""


class Vm(msgspec.Struct, frozen=True):
    """A VM that the policy may place.

    `name`: `VE.vm` or `JOB.vm`.
    `host`: the current host; empty before the VM starts.
    `state`: a suspended VM uses no capacity, and resumes on `host`.
    `cpu_pct`: the current CPU demand, in percent of a core.
    `memory_mib`: the memory size.
    `cpus`: the number of virtual CPUs.
    `disk_mib`: the disk data that a live migration copies.
    `move_s`: the estimated duration of that migration.
    `replica`: the host to which a migration copies no disk; empty if there is none.
    `near`: the VM's rule `near`, or empty. That rule chooses the site, and the policy only the host there.
    """

    name: str
    host: str = ""
    state: Literal["waiting", "running", "paused", "suspended"] = "running"
    cpu_pct: float = 0.0
    memory_mib: float = 0.0
    cpus: int = 1
    disk_mib: int = 0
    move_s: float = 0.0
    replica: str = ""
    near: str = ""


class Job(msgspec.Struct, frozen=True):
    """A batch job that may run now.

    `name`: the job's name.
    `vms`: the job's VMs. Either all run, or none.
    `number`: the position in the order of submission.
    `state`: the current state.
    `priority`: from the job file or `luc job priority`; higher values should run first.
    `user`: the user who submitted the job.
    `waited_s`: the time spent waiting or suspended.
    `ran_s`: the time spent running.
    `duration_s`: the maximum run time from the job file; 0 if unknown.
    `slack_s`: how long the job can wait and still meet its deadline; infinite if it has none, or missed it.
    """

    name: str
    vms: tuple[Vm, ...] = ()
    number: int = 0
    state: Literal["waiting", "running", "suspended"] = "waiting"
    priority: int = 0
    user: str = ""
    waited_s: float = 0.0
    ran_s: float = 0.0
    duration_s: float = 0.0
    slack_s: float = inf


class Table(msgspec.Struct, frozen=True):
    """The CSV file that `table` of [scheduler.policy] names.

    `file`: its name; empty if there is none.
    `text`: what is in it now.
    """

    file: str = ""
    text: str = ""

    def rows(self, **columns: type[str | int | float]) -> list[tuple[Any, ...]]:
        """These columns of each row: `rows(site=str, cores=float)`. Errors name the table's line."""
        if not self.file:
            raise InputError("the policy reads a table, and scheduler.policy.table names none")
        table = table_in(self.text, Path(self.file), list(columns))
        rows = []
        for line, cells in table.rows:
            row = []
            for (name, kind), cell in zip(columns.items(), cells, strict=True):
                try:
                    row.append(_value(cell, kind, table.numbers))
                except ValueError as error:
                    raise InputError(f"{name}: {error}", file=self.file, line=line) from None
            rows.append(tuple(row))
        return rows


def _value(cell: str, kind: type[str | int | float], numbers: Numbers) -> str | float:
    if kind is str:
        return normalize("NFC", cell)
    if kind not in (int, float):
        raise TypeError(f"a column is str, int or float, not {kind!r}")
    number = numbers.read(cell)
    if not isfinite(number) or (kind is int and not number.is_integer()):
        raise ValueError(f"{cell!r} is not a {'whole ' if kind is int else ''}number")
    return kind(number)


class State(msgspec.Struct, frozen=True):
    """The cluster at one instant.

    `hosts`: the hosts, by name. Hosts that are unreachable, in standby or busy with another plan are omitted.
    `vms`: their VMs. For the queue, the VMs of `jobs`: other VMs' usage is subtracted from the hosts.
    `jobs`: for the queue, the jobs in the order of submission; otherwise none.
    `rules`: the rules of these VMs, and the cluster-wide bans. They hold whatever the policy answers.
    `state.hosts_for(vm)` gives the hosts that do not drain, and that no `ban` or `fence` denies to a VM.
    `time_s`: Unix time. A simulation starts at 0, which is midnight UTC.
    `table`: `table.rows(site=str, cores=float)` gives these columns of each row of the policy's table.
    """

    hosts: tuple[Host, ...] = ()
    vms: tuple[Vm, ...] = ()
    jobs: tuple[Job, ...] = ()
    rules: tuple[Constraint, ...] = ()
    time_s: float = 0.0
    table: Table = Table()

    def hosts_for(self, vm: Vm) -> list[Host]:
        hosts = [host for host in self.hosts if not host.draining]
        for rule in self.rules:
            if rule.kind in ("ban", "fence") and not rule.weight and vm.name in rule.vms:
                named = set(rule.nodes)
                hosts = [host for host in hosts if (host.name in named) == (rule.kind == "fence")]
        return hosts


class Decision(msgspec.Struct, frozen=True):
    """What should run, and where if it matters. All names must be in the state.

    `run`: the jobs that should run, the most important first. The others wait, or are suspended.
    `places`: for a VM, where it should be: a host, a site, or a list of them. Other VMs may be anywhere.
    """

    run: Sequence[str] = ()
    places: Mapping[str, str | Collection[str]] = {}


class Policy(Protocol):
    """The interface of a policy class. It gets `options` of [scheduler.policy] as keyword arguments."""

    def decide(self, state: State) -> Decision: ...
