"""The options that rows of `SETTINGS` give to `luc launch` and `luc set`."""

from __future__ import annotations

from collections.abc import Iterator
from inspect import Parameter, Signature
from typing import Annotated, Any, get_args

import typer

from lucos.cli.signatures import OptionGroup
from lucos.common.errors import InputError
from lucos.model.ve.edits import VmSettings
from lucos.model.vm.fields import WITH_OPTION, Setting


def _parameter(row: Setting) -> Parameter:
    assert row.option
    option = typer.Option(metavar=row.option.metavar, help=row.option.help)
    kind = row.bare_kind if row.bare_kind in (bool, int) else str
    if kind is int:
        option.min = 0
        option.max = next((meta.le for meta in get_args(row.kind)[1:]), None)
    return Parameter(
        row.name, Parameter.KEYWORD_ONLY, default=None, annotation=Annotated[kind | None, option]
    )


def _value(row: Setting, typed: Any) -> Any:
    assert row.option
    if row.kind is bool:
        return typed
    flag = f"--{row.name.replace('_', '-')}"
    if not (choices := get_args(row.bare_kind)):
        least = next((meta.ge for meta in get_args(row.kind)[1:]), None)
        if typed and least and typed < least:
            raise InputError(f"{flag} {typed} is too small", hint=f"write {least} or more, or 0 to unset it")
        return typed or None
    values = {"off": None} | {choice.lower(): choice for choice in choices}
    if typed.lower() not in values:
        why = f"{flag} {typed!r} is not a {row.option.noun}"
        raise InputError(why, hint=f"write {', '.join(choices)} or off")
    return values[typed.lower()]


class SettingOptions(OptionGroup):
    """`fields` are those of a request, for the options that were given. None turns a setting off."""

    __signature__ = Signature([_parameter(row) for row in WITH_OPTION.values()])

    def __init__(self, **typed: Any) -> None:
        self.fields = {name: _value(WITH_OPTION[name], it) for name, it in typed.items() if it is not None}


def shown_settings(vm: VmSettings) -> Iterator[tuple[str, str]]:
    """The name and value of each that is on."""
    for name, row in WITH_OPTION.items():
        if row.option and (value := getattr(vm, name)):
            yield row.option.shown or (name.replace("_", " "), "yes" if value is True else str(value))
