"""The options for reading a VE file, and the warnings that result."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from lucos.texts import read_text


def read_file(path: Path) -> str:
    """The text of a file that a VE file names; raises `InputError` when it cannot be read."""
    return read_text(path.expanduser())


class Reading(msgspec.Struct):
    """`read` reads the files that a VE file names. With `for_all`, its rules bind other VEs too.

    `files` lists the files whose contents the VMs get, `notes` the warnings about rules, and `inputs` a batch
    job's input paths. `tables` replaces the parsed text when an experiment has filled in its parameters.
    """

    read: Callable[[Path], str] = read_file
    for_all: bool = False
    files: list[Path] = []
    notes: list[str] = []
    tables: dict[str, Any] | None = None
    inputs: list[str] = []
