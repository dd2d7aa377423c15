"""Recorded loads: PlanetLab's files and tables of `time_s,vm,cpu_pct`, as streams of changes.

What a run leaves out of a trace goes into `notes`, a list of sentences.
"""

from __future__ import annotations

import math
import re
import tarfile
from array import array
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from lucos.common.errors import InputError
from lucos.common.plain import counted
from lucos.common.rows import FixedRows, Layout
from lucos.common.spreadsheets import TABLE_BYTES_MAX, Numbers, read_table
from lucos.common.texts import decoded, read_bytes, size_of, spelling
from lucos.simulator.inputs.timestamps import EXCEL_DAYS, Moments, date_of, since_first

TRACE_FILES_MAX = 100_000
COLUMNS = ("time_s", "vm", "cpu_pct")
_PLANETLAB = Layout("PlanetLab's trace", 1, 1, spaces=True)
_DEMAND = "a demand is from 0 to 100"
_MISSING = "-1, 101 and nan often stand for a sample that is missing: put the one before it there"
_NO_ROW = "leave the row out if the sample is missing: the VM keeps its last load"
_OF_ALL = "percent are of all virtual CPUs of the VM: 250 % of one core is 62.5 for a VM with 4"
_AFTER = {"last": "keep their last load", "idle": "want nothing then", "repeat": "begin theirs again"}
# A VM may be called license-server.
_ABOUT = r"(readme|licen[sc]e)(\.(md|txt|rst|html?|pdf))?"
# What file managers and Git leave in folders and archives.
_CLUTTER = re.compile(rf"(^|/)(\.(?!\.?/)|__macosx/|(thumbs\.db|desktop\.ini|{_ABOUT})$)", re.IGNORECASE)


class Changes(NamedTuple):
    """At `times_s` (ascending) the VMs of index `vms` begin to want `values_pct` of their virtual CPUs."""

    times_s: NDArray[np.float64]
    vms: NDArray[np.int64]
    values_pct: NDArray[np.float64]


Stream = Iterator[Changes]


def planetlab(
    path: Path,
    interval_s: float,
    vms: int,
    until_s: float,
    notes: list[str] | None = None,
    after: str = "last",
) -> Stream:
    """Stream a PlanetLab trace: a file per VM, ordered by name, with a percentage for each `interval_s`.

    `path` is a folder, a tar or one file. Files are reused if there are more VMs than files. `after` sets the
    load after the last sample.
    """
    samples = read_planetlab(path)
    which = np.arange(vms, dtype=np.int64)
    files, steps = samples.shape
    wanted = math.ceil(until_s / interval_s)
    used = min(steps, wanted)
    if notes is not None and steps < wanted:
        notes.append(filled_note(vms, vms, 1 - steps * interval_s / until_s, after))
    if notes is not None and used < steps:
        notes.append(f"the run has {used} of the trace's {steps} samples a VM: it ends before the others")
    if notes is not None and vms < files:
        notes.append(
            f"the run has {counted(vms, 'VM')}, so {files - vms} of the trace's {files} files have no effect"
        )
    for step in range(wanted if after == "repeat" else used):
        yield Changes(np.full(vms, step * interval_s), which, samples[which % files, step % steps])
    if after == "idle" and steps < wanted:
        yield Changes(np.full(vms, steps * interval_s), which, np.zeros(vms))


def filled_note(over: int, vms: int, share: float, after: str) -> str:
    """A note on VMs whose samples are over before the run is."""
    words = f"the trace has no more samples of {over} of {vms} VMs before the run ends: they {_AFTER[after]}"
    return f"{words}, in {100 * share:.3g} % of the time of all VMs; load.after chooses"


def read_planetlab(path: Path) -> NDArray[np.float64]:
    """Percentages by file (sorted by name) and by sample. Raises `InputError` for an invalid trace."""
    texts = _files(path)
    rows: list[list[float]] = []
    for name in sorted(texts):
        file = str(path / name)
        rows.append(samples_of(decoded(texts.pop(name), file, table=True), file))
        if len(rows[-1]) != len(rows[0]) or not rows[0]:
            words = f"{name or path.name} has {len(rows[-1])} samples, the files before it {len(rows[0])}"
            raise InputError(words, file=str(path), hint="all files of a trace have equally many lines")
    if not rows:
        hint = "name the folder of one day; luc trace import planetlab takes several"
        raise InputError("the trace has no files", file=str(path), hint=hint)
    return np.array(rows)


def _files(path: Path) -> dict[str, bytes]:
    """The files of a folder or a tar, or one file, within the limits of a trace."""
    texts: dict[str, bytes] = {}
    left = TABLE_BYTES_MAX

    def check(size_bytes: int) -> None:
        nonlocal left
        left -= size_bytes
        if left < 0 or len(texts) >= TRACE_FILES_MAX:
            words = f"too large: a trace may have {TRACE_FILES_MAX:,} files and {size_of(TABLE_BYTES_MAX)}"
            raise InputError(words, file=str(path))

    try:
        if path.is_dir():
            for file in path.iterdir():
                if file.is_file() and not is_clutter(file.name):
                    check(file.stat().st_size)
                    texts[file.name] = read_bytes(file, TABLE_BYTES_MAX)
        elif not tarfile.is_tarfile(path):
            texts[""] = read_bytes(path, TABLE_BYTES_MAX)
        else:
            with tarfile.open(path) as tar:
                for member in tar:
                    if member.isfile() and not is_clutter(member.name):
                        check(member.size)
                        content = tar.extractfile(member)
                        texts[member.name] = content.read() if content else b""
    except (OSError, EOFError, tarfile.TarError) as error:
        raise InputError(f"cannot read the trace: {error}", file=str(path)) from None
    return texts


def is_clutter(name: str) -> bool:
    """Whether a path in a folder or archive is a hidden file, OS metadata, a README or a licence."""
    return bool(_CLUTTER.search(name))


def samples_of(text: str, file: str) -> list[float]:
    """The percentages of one file."""
    if "," in text and "." not in text:
        text = text.replace(",", ".")  # of a decimal comma: there is one number a line
    values_pct = []
    for (word,) in (table := FixedRows(text.split("\n"), _PLANETLAB, file)):
        try:
            value_pct = float(word)
        except ValueError:
            raise table.rows.wrong(f"not a list of percentages: {word[:40]!r} is not a number") from None
        if not 0 <= value_pct <= 100:
            raise table.rows.wrong(f"{word} is outside 0..100 %", _MISSING)
        values_pct.append(value_pct)
    return values_pct


def from_csv(
    path: Path, names: Sequence[str], until_s: float, notes: list[str] | None = None, *, whole: bool = False
) -> Stream:
    """Rows `time_s,vm,cpu_pct` in any order below a line with these words; `vm` is a name (sim.vm7).

    Unix times and dates are counted from the first in the trace. `whole` gives the rows after `until_s`, too.
    """
    table = read_table(path, COLUMNS)
    rows = Rows(path, names, table.numbers, Moments(table.text))
    for line, cells in table.rows:
        rows.add(line, *cells)
    times_s, begin = rows.times()
    # By time, then by VM, then by value.
    order = np.lexsort((np.array(rows.values_pct), np.array(rows.vms), times_s))
    kept = order[: int(np.searchsorted(times_s[order], until_s))]
    if notes is not None:
        notes += _notes(len(order), len(kept), until_s, begin, float(times_s.min()) if len(order) else 0.0)
        if table.lines_above:
            notes.append(f"{table.lines_above} lines above the names of the trace's columns have no effect")
    if len(kept):
        kept = order if whole else kept
        yield Changes(times_s[kept], np.array(rows.vms)[kept], np.array(rows.values_pct)[kept])


def _notes(rows: int, kept: int, until_s: float, begin: str, first_s: float) -> Iterator[str]:
    if begin:
        yield f"the trace's times are counted from its first, {begin}"
    if not kept:
        why = f": its first is at {first_s:,.10g} s, and the run ends at {until_s:,.10g} s" if rows else ""
        yield f"no row of the trace is within the run{why}"
    elif kept < rows:
        yield f"{rows - kept} of the trace's {rows} rows have no effect: the run ends before them"


class Rows:
    """The columns of a trace, validated row by row. VMs must be in `names`, unless that is None."""

    def __init__(self, path: Path, names: Sequence[str] | None, numbers: Numbers, moments: Moments) -> None:
        self.vms, self.values_pct = array("q"), array("d")
        self._times, self._kind, self._begin_s = array("d"), "", 0.0
        self._path, self._numbers, self._moments = path, numbers, moments
        self._any = names is None
        self.names = {name: n for n, name in enumerate(names or ())}
        self._folded = {name.lower(): n for name, n in self.names.items()}

    def add(self, line: int, time: str, name: str, demand: str) -> None:
        self._times.append(self._time(line, time))
        self.vms.append(self._vm(line, name))
        value_pct = self.number(line, "cpu_pct", demand.removesuffix("%").rstrip(), _NO_ROW)
        if not 0 <= value_pct <= 100:
            hint = _OF_ALL if value_pct > 101 else _NO_ROW
            raise self._wrong(line, "cpu_pct", f"{demand} is not possible: {_DEMAND}", hint)
        self.values_pct.append(value_pct)

    def number(self, line: int, column: str, text: str, hint: str = "") -> float:
        try:
            return self._numbers.read(text)
        except ValueError as error:
            raise self._wrong(line, column, str(error), "" if text else hint) from None

    def _vm(self, line: int, name: str) -> int:
        if self._any and name:
            return self.names.setdefault(name, len(self.names))
        vm = self.names.get(name, self._folded.get(name.lower()))
        if vm is None:
            if not name:
                raise self._wrong(line, "vm", "the cell is empty")
            hint = f"VMs are sim.vm1 to sim.vm{len(self.names)}; luc trace import csv takes any names"
            key = spelling(name)
            alike = next((known for known in self.names if spelling(known) in (key, f"sim{key}")), "")
            meant = f"; did you mean {alike}?" if alike else ""
            raise self._wrong(line, "vm", f"there is no VM {name}{meant}", hint)
        return vm

    def _time(self, line: int, text: str) -> float:
        try:
            if ":" in text or text.count("-") > 1 or text.count("/") > 1 or text.count(".") > 1:
                kind, at_s = self._moments.read(text)
            else:
                kind, at_s = "number", self._numbers.read(text)
        except ValueError as error:
            raise self._wrong(line, "time_s", str(error)) from None
        if kind != self._kind:
            if self._kind:
                raise self._wrong(
                    line, "time_s", f"{text} is a {kind}, the rows before it have a {self._kind}"
                )
            self._kind = kind
        if not (math.isfinite(at_s) and (at_s >= 0 or kind.startswith("date"))):
            raise self._wrong(line, "time_s", f"{text} is not possible: a time is not negative")
        return at_s

    def _wrong(self, line: int, column: str, what: str, hint: str = "") -> InputError:
        return InputError(f"{column}: {what}", file=str(self._path), line=line, hint=hint)

    def _check_days(self, times: NDArray[np.float64]) -> None:
        """Refuse times that look like Excel serial dates, whose fractions of a day have many digits."""
        parts = times[np.abs(times * 1000 - np.rint(times * 1000)) > 1e-3]
        if len(parts):
            words = f"time_s: {parts[0]:.10g} may be a date as Excel counts them, in days, or seconds"
            hint = "give the column the format yyyy-mm-dd hh:mm:ss before it is saved"
            raise InputError(words, file=str(self._path), hint=hint)

    def times(self) -> tuple[NDArray[np.float64], str]:
        """The rows' times in seconds since the start, and the start date if the trace has one."""
        times = np.array(self._times)
        if not len(times):
            return times, ""
        first = float(times.min())
        if self._kind.startswith("date"):
            return times - first, date_of(first)
        if self._kind == "number" and EXCEL_DAYS[0] <= first and times.max() <= EXCEL_DAYS[1]:
            self._check_days(times)
        unit, begin = since_first(first) if self._kind == "number" else (1.0, "")
        return ((times - first) / unit if begin else times), begin
