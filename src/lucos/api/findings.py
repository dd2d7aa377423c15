"""Builds the findings of checks. `luc doctor` fills in the host and the name of the check."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from lucos.api.answers import Finding, Status

Check = Callable[[], Iterable[Finding]]


def ok(text: str) -> Finding:
    return Finding("", "", Status.OK, text)


def warning(text: str, fix: str) -> Finding:
    return Finding("", "", Status.WARNING, text, fix)


def error(text: str, fix: str) -> Finding:
    return Finding("", "", Status.ERROR, text, fix)
