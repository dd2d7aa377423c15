"""Derives the cause of an error from its text, for hosts of 0.2.0."""

from __future__ import annotations

from lucos.common.errors import ErrorKind


def cause_of(answer: object, text: str, op: str = "") -> ErrorKind:
    """The error cause that a host reported in `answer`.

    Hosts of 0.2.0 report none. This function is the only place that derives the cause from their `text`. `op`
    is the operation that `text` answers, if any.
    """
    if isinstance(answer, ErrorKind):
        return answer
    beginnings = {
        "registry: ": ErrorKind.REGISTRY_FAILED,
        "paused for its disk: ": ErrorKind.DISK_FAILED,
        f"no operation {op!r}": ErrorKind.UNKNOWN_OPERATION,
        f"{op}: Object contains unknown field": ErrorKind.UNKNOWN_ARGUMENT,
    }
    return next((kind for words, kind in beginnings.items() if text.startswith(words)), ErrorKind.NONE)
