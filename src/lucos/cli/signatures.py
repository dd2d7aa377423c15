"""Makes a Typer command of a function. Two kinds of parameters add to those that Typer knows.

`Annotated[TYPE, "Help."]` is an argument if it has no default, a flag if its default is False, and otherwise
an option. A parameter whose type is an `OptionGroup` stands for several that commands share.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from inspect import Parameter, Signature, signature
from typing import Annotated, Any, ClassVar, TypeVar, get_args, get_origin

import typer

from lucos.cli.options import examples

F = TypeVar("F", bound=Callable[..., None])


class OptionGroup:
    """The parameters of a subclass's constructor become those of the command, which gets the instance."""

    last_in_help: ClassVar = False


def command(parent: typer.Typer, *example_lines: str, **typer_settings: Any) -> Callable[[F], F]:
    """Add the function to `parent` as a command. Its docstring and the examples are its help."""

    def register(function: F) -> F:
        parent.command(epilog=examples(*example_lines), **typer_settings)(_callback(function))
        return function

    return register


def _callback(function: Callable[..., None]) -> Callable[..., None]:
    groups: dict[str, type[OptionGroup]] = {}
    first: list[Parameter] = []
    last: list[Parameter] = []
    for parameter in _parameters(function):
        kind = parameter.annotation
        if isinstance(kind, type) and issubclass(kind, OptionGroup):
            groups[parameter.name] = kind
            (last if kind.last_in_help else first).extend(_members(kind))
        else:
            first.append(parameter)

    def callback(**values: Any) -> None:
        for name, group in groups.items():
            values[name] = group(**{member.name: values.pop(member.name) for member in _members(group)})
        function(**values)

    callback.__name__, callback.__doc__ = function.__name__, function.__doc__
    callback.__signature__ = Signature([*first, *last])  # type: ignore[attr-defined]
    return callback


def _parameters(function: Callable[..., object]) -> list[Parameter]:
    return [
        parameter.replace(kind=Parameter.KEYWORD_ONLY, annotation=_typer_annotation(parameter))
        for parameter in signature(function, eval_str=True).parameters.values()
    ]


_members: Callable[..., list[Parameter]] = cache(_parameters)


def _typer_annotation(parameter: Parameter) -> Any:
    if get_origin(parameter.annotation) is not Annotated:
        return parameter.annotation
    kind, text = get_args(parameter.annotation)
    if not isinstance(text, str):
        return parameter.annotation
    if parameter.default is Parameter.empty:
        return Annotated[kind, typer.Argument(help=text)]
    if parameter.default is False:
        return Annotated[kind, typer.Option(f"--{parameter.name.replace('_', '-')}", help=text)]
    return Annotated[kind, typer.Option(help=text, show_default=parameter.default not in (None, ""))]
