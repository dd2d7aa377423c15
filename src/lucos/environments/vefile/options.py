"""The options for reading a VE file, and the warnings that result."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from lucos.common.errors import ErrorKind, InputError
from lucos.common.texts import read_text
from lucos.model.vefile import VeFile


class FileNotSent(InputError):
    cause = ErrorKind.FILE_NOT_SENT


def read_file(path: Path) -> str:
    """The text of a file that a VE file names; raises `InputError` when it cannot be read."""
    return read_text(path.expanduser())


class ReadOptions(msgspec.Struct):
    """`read` reads the files that a VE file names. With `for_all`, its rules bind other VEs too.

    `texts` caches the contents of those files, by their names in the VE file. `files` lists the files whose
    contents the VMs get, `notes` the warnings about rules, and `inputs` a batch job's input paths. `tables`
    replaces the parsed text when an experiment has filled in its parameters. `names` are the variables of the
    cluster rules. `warnings` name other settings that will have no effect.
    """

    read: Callable[[Path], str] = read_file
    for_all: bool = False
    files: list[Path] = []
    notes: list[str] = []
    tables: dict[str, Any] | None = None
    inputs: list[str] = []
    texts: dict[str, str] = {}
    names: dict[str, Any] = {}
    warnings: list[str] = []


def reading_of(file: VeFile, names: dict[str, Any] | None = None) -> ReadOptions:
    """Options for a VE file that a client sent. No local file is read."""
    return ReadOptions(_not_sent, file.rules_for_all, texts=dict(file.files), names=names or {})


def _not_sent(path: Path) -> str:
    hint = "send its text in `files`, by the name that the VE file has for it"
    raise FileNotSent(f"{path} is not among the files that came with the request", hint=hint)
