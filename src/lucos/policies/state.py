"""What a policy sees, and what it answers."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from math import inf, isfinite
from pathlib import Path
from typing import Any, Literal, Protocol

import msgspec

from lucos.common.errors import InputError
from lucos.common.spreadsheets import Numbers, table_in
from lucos.model import Constraint


class Host(msgspec.Struct, frozen=True):
    """A host that answered in this round.

    `name`: its name.
    `site`: its site.
    `cpu_pct`: the CPU that the VMs of this state may use there, in percent of a core; 0 while it drains.
    `memory_mib`: the same for memory.
    `draining`: it is being emptied, and takes no VM.
    `tags`: those that `luc node tag` gave it.
    """

    name: str
    site: str = ""
    cpu_pct: float = 0.0
    memory_mib: float = 0.0
    draining: bool = False
    tags: tuple[str, ...] = ()


class Vm(msgspec.Struct, frozen=True):
    """A VM that the policy may place.

    `name`: `VE.vm` or `JOB.vm`.
    `host`: where it is; empty before it starts.
    `state`: a suspended VM takes no room, and resumes on `host`.
    `cpu_pct`: the CPU that it wants now, in percent of a core.
    `memory_mib`: its memory.
    `cpus`: its virtual CPUs.
    `disk_mib`: how much of its disks a move copies.
    `move_s`: how long such a move takes, by estimate.
    `replica`: the host to which a move copies no disk; empty if there is none.
    `near`: its rule `near`, or empty. That rule chooses its site, and the policy only its host there.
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

    `name`: its name.
    `vms`: its VMs, which run all or none.
    `number`: its place in the order of submission.
    `state`: what it does now.
    `priority`: from its file or `luc queue priority`; the greater is meant to go first.
    `user`: who submitted it.
    `waited_s`: how long it has waited or been suspended.
    `ran_s`: how long it has run.
    `duration_s`: how long its file says that it runs at most; 0 if unknown.
    `slack_s`: how long it can wait and still keep its deadline; infinite if it has none, or has missed it.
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
        table = table_in(self.text, Path(self.file), [name.lower() for name in columns])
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
        return cell
    if kind not in (int, float):
        raise TypeError(f"a column is str, int or float, not {kind!r}")
    number = numbers.read(cell)
    if not isfinite(number) or (kind is int and not number.is_integer()):
        raise ValueError(f"{cell!r} is not a {'whole ' * (kind is int)}number")
    return kind(number)


class State(msgspec.Struct, frozen=True):
    """The LUC at one instant.

    `hosts`: the hosts, by name. Those that are silent, in standby or busy with another plan are left out.
    `vms`: their VMs. For the queue, the VMs of `jobs`: what other VMs take is subtracted from the hosts.
    `jobs`: for the queue, the jobs in the order of submission; otherwise none.
    `rules`: the rules of these VMs, and the bans of the whole LUC. They hold whatever the policy answers.
    `state.hosts_for(vm)` gives the hosts that do not drain, and that no `ban` or `fence` denies to a VM.
    `time_s`: Unix time. A simulation begins at 0, which is midnight UTC.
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
    """What the class of a policy has. It gets `options` of [scheduler.policy] as keyword arguments."""

    def decide(self, state: State) -> Decision: ...
