"""Batch jobs (vjobs): their descriptions, and their rows in listings."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from lucos.model.entities import VmSpec
from lucos.model.ready import ready
from lucos.model.ve.network import Network

VJOBS_MAX = 1000
KEEP_S = 7 * 86400.0
INPUT_BYTES_MAX = RESULTS_BYTES_MAX = 2**30
LOG_BYTES_MAX = 16 * 2**20
PIECE_BYTES = 2 * 2**20
"""The chunk size of file transfers between a client and its agent."""
GUEST_FILES = "/var/tmp/luc-job-"
"""Prefix of the guest directory that holds a job's `log`. The job's key is appended."""


class Command(msgspec.Struct, frozen=True):
    """What each VM of a job runs. `input` names an archive in the store; `results` are paths in the guest."""

    run: str
    input: str = ""
    results: tuple[str, ...] = ()


class Exit(msgspec.Struct, frozen=True):
    """How the command of a batch job ended in one VM.

    `code`: its exit code, if it ended by itself.
    `error`: what else went wrong.
    `log`: the name of its output, for `download`.
    `results`: the same for the tar archive of its results.
    """

    code: int | None = None
    error: str = ""
    log: str = ""
    results: str = ""

    @property
    def failure(self) -> str:
        return f"exit code {self.code}" if self.code else self.error


class Vjob(msgspec.Struct, frozen=True):
    """A job whose VMs run, are suspended and end together. The VMs are named `NAME.vm`.

    Each VM carries its own rules. `cpu_pct` is the declared demand of each VM, in percent of a core. A higher
    `priority` goes first. `duration_s` is the longest run time, and `deadline_s` counts from the submission;
    0 means none.

    The job starts when the jobs and arrays in `after` have finished. It may be job `index` of the
    `array_size` jobs of an `array`. The receiving agent sets `time_s` (Unix time) and the `key` of its files.
    """

    name: str
    vms: tuple[VmSpec, ...]
    cpu_pct: float = 100.0
    priority: int = 0
    duration_s: float = 0.0
    deadline_s: float = 0.0
    duration_hard: bool = False
    command: Command | None = None
    after: tuple[str, ...] = ()
    keep_s: float = KEEP_S
    user: str = ""
    array: str = ""
    index: int = 0
    array_size: int = 0
    network: Network | None = None
    time_s: float = 0.0
    key: str = ""


@ready
class VjobRow(msgspec.Struct, frozen=True, tag="vjob"):
    """A batch job, in the queue or in the job history.

    `state`: `waiting`, `running`, `sleeping`, `finished`, `failed` or `cancelled`.
    `age_s`: time since submission, up to the job's end.
    `ran_s`: how long the job ran.
    `why`: why the job does not run, or why it failed.
    `number`: sequence number among all submitted jobs.
    `time_s`: Unix time of submission.
    `turns`: the latest state changes, each with the job's age at that time.
    `cpu_s`: CPU time of its VMs, estimated from one reading in each round of the queue.
    `exits`: the command's result in each VM.
    `key`: names the job's stored files; empty for a job without a command.
    `keep_s`: the remaining retention time in the history.
    """

    name: str
    state: str
    vms: int
    priority: int
    age_s: float
    ran_s: float
    deadline_s: float
    nodes: tuple[str, ...]
    why: str = ""
    number: int = 0
    user: str = ""
    array: str = ""
    index: int = 0
    array_size: int = 0
    time_s: float = 0.0
    turns: tuple[tuple[str, float], ...] = ()
    waited_s: float = 0.0
    slept_s: float = 0.0
    cpu_s: float = 0.0
    memory_mib: int = 0
    restarts: int = 0
    exits: dict[str, Exit] = {}
    key: str = ""
    ended: bool = False
    keep_s: float = 0.0


def meant_by(name: str, rows: Iterable[VjobRow]) -> list[VjobRow]:
    """The latest job of that name, or the latest of each job of that array. `NAME@NUMBER` is one job."""
    wanted = name.lower()
    found = [r for r in rows if wanted in f"{r.name} {r.array} {r.name}@{r.number}".lower().split()]
    found.sort(key=lambda row: row.number)
    if not found or found[-1].array.lower() != wanted:
        return found[-1:]
    latest = {row.index: row for row in found if row.array_size == found[-1].array_size}
    return [latest[index] for index in sorted(latest)]
