"""The rows of a trace as a Parquet file, for analysis with columns."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

from lucos.common.errors import EnvironmentMissing
from lucos.simulator.outputs.trace_rows import Row

GROUP_ROWS = 100_000


def _pyarrow(instead: str = "") -> tuple[Any, Any]:
    try:
        return import_module("pyarrow"), import_module("pyarrow.parquet")
    except ImportError:
        hint = f'pip install "lucos[parquet]"{instead}'
        raise EnvironmentMissing("Parquet needs pyarrow, which is not installed", hint=hint) from None


def write_table(path: Path, rows: list[dict[str, Any]]) -> None:
    """Write rows with the same keys as a Parquet file. A column of mixed types becomes text."""
    pa, parquet = _pyarrow()
    columns = {}
    for name in rows[0]:
        try:
            columns[name] = pa.array([row[name] for row in rows])
        except pa.ArrowException:
            columns[name] = pa.array([str(row[name]) for row in rows])
    parquet.write_table(pa.table(columns), path, compression="zstd")


class ParquetRows:
    """Rows in groups of GROUP_ROWS. `value` holds words and `number` numbers; `data` is JSON.

    Raises `EnvironmentMissing` when pyarrow is absent.
    """

    def __init__(self, path: Path) -> None:
        self._pa, parquet = _pyarrow(", or choose the format jsonl")
        pa = self._pa
        word = pa.dictionary(pa.int32(), pa.string())
        self._schema = pa.schema(
            [
                ("event", word),
                ("origin", word),
                ("state_name", word),
                ("time", pa.float64()),
                ("value", pa.string()),
                ("number", pa.float64()),
                ("data", pa.string()),
                ("duration", pa.float64()),
            ]
        )
        self._file = parquet.ParquetWriter(path, self._schema, compression="zstd")
        self._rows: list[Row] = []

    def write(self, row: Row) -> None:
        self._rows.append(row)
        if len(self._rows) == GROUP_ROWS:
            self._flush()

    def _flush(self) -> None:
        rows, self._rows = self._rows, []
        columns = [
            [row.event for row in rows],
            [row.origin for row in rows],
            [row.state_name for row in rows],
            [row.time for row in rows],
            [row.value if isinstance(row.value, str) else None for row in rows],
            [None if isinstance(row.value, str) else float(row.value) for row in rows],
            [msgspec.json.encode(row.data).decode() for row in rows],
            [row.duration for row in rows],
        ]
        self._file.write_table(self._pa.table(columns, schema=self._schema))

    def close(self) -> None:
        if self._rows:
            self._flush()
        self._file.close()
