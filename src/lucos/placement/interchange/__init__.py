"""Problems and plans as files: BtrPlace's JSON and our own, read with one clear error for whatever is wrong.

`load` takes either, gzipped or not, and the files of `exports`; `load_plan` takes either.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import msgspec

from lucos.common.errors import InputError
from lucos.common.texts import read_bytes
from lucos.model import Plan
from lucos.placement.exports.files import read_export
from lucos.placement.interchange import btrplace, btrplace_plan, native
from lucos.placement.interchange.json_reader import SIZE_MAX, decoded, unpacked
from lucos.placement.interchange.numbers import Numbered
from lucos.placement.preparation.validation import validate
from lucos.placement.problem import Problem

T = TypeVar("T")
_ORDER = "name the cluster first, then its plan: luc check cluster.json plan.json"


def load(source: Path | str | bytes, *, validated: bool = True) -> Problem:
    """The problem in a file or in bytes; `InputError` names the file and the place of what is wrong.

    `solve` validates, too, so its callers may skip that here.
    """
    if isinstance(source, bytes) or (export := read_export(Path(source))) is None:
        return _of(source, lambda data: _problem(data, validated))
    return export.problem()


def load_plan(source: Path | str | bytes, problem: Problem) -> Plan:
    """The plan for `problem` in a file or in bytes."""
    return _of(source, lambda data: _plan(data, problem))


def tells_orders(source: Path | str | bytes) -> bool:
    """Whether a plan file has dependencies between actions. BtrPlace's format has only times."""
    return _of(source, lambda data: "lucos" in _head(data))


def _of(source: Path | str | bytes, read: Callable[[bytes], T]) -> T:
    if isinstance(source, bytes):
        return read(unpacked(source))
    data = read_bytes(Path(source), SIZE_MAX)
    try:
        return read(unpacked(data))
    except InputError as error:
        raise InputError(error.message, hint=error.hint, file=str(source)) from None


def _problem(data: bytes, validated: bool) -> Problem:
    head = _head(data)
    problem: Problem
    if "origin" in head or _is(head, "PlacementPlan"):
        raise InputError("this is a plan, not a cluster", hint=_ORDER)
    if "lucos" in head:
        problem = native.read_problem(data)
    elif "model" in head:
        problem = btrplace.read_instance(data)
    else:
        raise InputError(
            "neither a BtrPlace instance (it has a model) nor one of ours (lucos, type, value)",
            hint='ours is {"lucos": 1, "type": "PlacementProblem", "value": {"nodes": [...], "vms": [...]}}',
        )
    if validated:
        validate(problem)
    return problem


def _plan(data: bytes, problem: Problem) -> Plan:
    head = _head(data)
    if "model" in head or _is(head, "PlacementProblem"):
        raise InputError("this is a cluster, not a plan", hint=_ORDER)
    if "lucos" in head:
        return Plan(native.read_plan(data).actions)
    if "origin" in head:
        return btrplace_plan.read_plan(data, problem)
    raise InputError("neither a BtrPlace plan (origin, actions) nor one of ours (lucos, type, value)")


def _head(data: bytes) -> dict[str, msgspec.Raw]:
    return decoded(data, dict[str, msgspec.Raw])


def _is(head: dict[str, msgspec.Raw], kind: str) -> bool:
    """Whether a native document declares this type."""
    return bytes(head.get("type", b"")) == f'"{kind}"'.encode()


__all__ = ["Numbered", "load", "load_plan", "tells_orders"]
