"""How a VE file is read, and the notes for its author."""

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
    """`read` reads the files that a VE file names. `for_all` has its rules bind the VMs of other VEs, too.

    `files` are those whose text the VMs get, `notes` what those who wrote rules should know.
    `inputs` are the paths that a batch job takes along.
    `tables` stand in for those of the text: an experiment has filled its parameters in.
    """

    read: Callable[[Path], str] = read_file
    for_all: bool = False
    files: list[Path] = []
    notes: list[str] = []
    tables: dict[str, Any] | None = None
    inputs: list[str] = []
