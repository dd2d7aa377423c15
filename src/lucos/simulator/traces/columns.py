"""The columnar trace format: a numpy file (`.npz`) with one array for each column.

| array | of | is |
|---|---|---|
| `vm`, `owner` | each VM | the names of the VM and its owner |
| `start_s`, `end_s` | each VM | when it begins and ends; infinite if it never ends |
| `cpu`, `memory_mib` | each VM | its virtual CPUs, which may be fractional, and its memory |
| `sampled_s` | each VM | when its last sample is over; may be missing |
| `time_s`, `number`, `cpu_pct` | each change of load | its time, the VM (counted from 0), the new demand |
| `notes` | the trace | sentences: what was left out |

Changes are in the order of time. They are read piece by piece, so that a run needs no memory for them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any
from zipfile import BadZipFile, ZipFile, is_zipfile

import numpy as np
from numpy.typing import NDArray

from lucos.common.atomic_files import replacing
from lucos.common.errors import InputError
from lucos.simulator.workload.recorded_loads import Changes, Stream

VMS = {"vm": "U", "owner": "U", "start_s": "f", "end_s": "f", "cpu": "f", "memory_mib": "f"}
CHANGES = ("time_s", "number", "cpu_pct")
VMS_MAX = 5_000_000
_CHUNK = 65_536
_HINT = "luc trace import writes such files; the manual has a page on traces"


class Trace:
    """The VMs of a trace file, one array for each column. Raises `InputError` for an invalid file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        if path.is_file() and not is_zipfile(path):
            hint = f"luc trace import csv {path.name} makes one of a table; --help has the other formats"
            raise InputError("is no trace that luc trace import wrote", file=str(path), hint=hint)
        try:
            with np.load(path, allow_pickle=False) as file:
                missing = [name for name in (*VMS, *CHANGES) if name not in file.files]
                if missing:
                    raise InputError(f"the trace lacks {', '.join(missing)}", file=str(path), hint=_HINT)
                columns = {name: file[name] for name in (*VMS, "sampled_s") if name in file.files}
                self.notes = [str(note) for note in file["notes"]] if "notes" in file.files else []
        except (OSError, ValueError, BadZipFile, AttributeError) as error:
            raise InputError(f"cannot read the trace: {error}", file=str(path), hint=_HINT) from None
        self.vm, self.owner = columns["vm"], columns["owner"]
        self.start_s, self.end_s = columns["start_s"].astype(float), columns["end_s"].astype(float)
        self.cpu, self.memory_mib = columns["cpu"].astype(float), columns["memory_mib"].astype(float)
        self._check(columns)
        self.sampled_s = columns["sampled_s"].astype(float) if "sampled_s" in columns else None

    def _check(self, columns: dict[str, NDArray[Any]]) -> None:
        for name, column in columns.items():
            if column.shape != self.vm.shape or column.ndim != 1 or len(column) > VMS_MAX:
                words = f"{name} has the shape {column.shape}, and vm {self.vm.shape}"
                raise InputError(words, file=str(self.path), hint=_HINT)
            if (column.dtype.kind == "U") != (VMS.get(name) == "U"):
                kind = "texts" if VMS.get(name) == "U" else "numbers"
                raise InputError(f"{name} must be {kind}", file=str(self.path), hint=_HINT)
        wrong = ~((self.cpu > 0) & (self.memory_mib >= 1) & (self.end_s >= self.start_s))
        if wrong.any():
            first = int(np.argmax(wrong))
            words = f"the VM {self.vm[first]} has no CPU, no memory, or ends before it begins"
            raise InputError(words, file=str(self.path))

    def __len__(self) -> int:
        return len(self.vm)

    def changes(self, chosen: Sequence[int], until_s: float, notes: list[str] | None = None) -> Stream:
        """The changes of the VMs with the numbers `chosen`, which become 0, 1, ... in this order."""
        numbers = np.array(chosen, np.int64)
        order = np.argsort(numbers, kind="stable")
        # A VM may be there more than once.
        first = np.searchsorted(numbers[order], np.arange(len(self)))
        counts = np.bincount(numbers, minlength=len(self))
        last_s = 0.0
        for times_s, vms, values_pct in self._pieces():
            last_s = float(times_s[-1])
            kept = int(np.searchsorted(times_s, until_s))
            each = counts[vms[:kept]]
            which = np.repeat(np.arange(kept), each)
            nth = np.arange(len(which)) - np.repeat(np.cumsum(each) - each, each)
            here = order[first[vms[which]] + nth]
            if len(here):
                yield Changes(times_s[which], here, values_pct[which])
            if kept < len(times_s):
                return
        if notes is not None:
            notes.append(
                f"the trace's last change of load is at {last_s:,.10g} s: then loads stay as they are"
            )

    def _pieces(self) -> Iterator[Changes]:
        before_s = 0.0
        with ZipFile(self.path) as archive:
            columns = [_Column(archive, name) for name in CHANGES]
            while len((piece := Changes(*(column.next() for column in columns))).times_s):
                times_s, vms, values_pct = piece
                if not len(times_s) == len(vms) == len(values_pct):
                    raise self._wrong(f"{', '.join(CHANGES)} are not equally long")
                if times_s[0] < before_s or (np.diff(times_s) < 0).any():
                    raise self._wrong("time_s is not in order")
                if vms.min() < 0 or vms.max() >= len(self):
                    raise self._wrong(f"number must be from 0 to {len(self) - 1}")
                if not (values_pct.min() >= 0 and values_pct.max() <= 100):
                    raise self._wrong("cpu_pct must be from 0 to 100")
                before_s = float(times_s[-1])
                yield piece

    def _wrong(self, words: str) -> InputError:
        return InputError(words, file=str(self.path), hint=_HINT)


class _Column:
    """One array of a file, read piece by piece."""

    def __init__(self, archive: ZipFile, name: str) -> None:
        self._file: IO[bytes] = archive.open(f"{name}.npy")
        version = np.lib.format.read_magic(self._file)
        read = (
            np.lib.format.read_array_header_1_0 if version == (1, 0) else np.lib.format.read_array_header_2_0
        )
        _, _, self._type = read(self._file)
        self._into = np.int64 if name == "number" else np.float64

    def next(self) -> NDArray[Any]:
        data = self._file.read(_CHUNK * self._type.itemsize)
        return np.frombuffer(data, self._type).astype(self._into)


def write_trace(
    path: Path, vms: dict[str, NDArray[Any]], changes: dict[str, NDArray[Any]], notes: Sequence[str]
) -> None:
    """Write the columns of `VMS` and `CHANGES` atomically."""
    columns: dict[str, Any] = {**vms, **changes, "notes": np.array(notes, "U")}
    try:
        with replacing(path, f".{path.name}.new.npz") as temporary:
            np.savez_compressed(temporary, **columns)
    except OSError as error:
        raise InputError(f"cannot write {path}: {error.strerror}", hint="choose another -o FILE") from None
