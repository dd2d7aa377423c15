"""Makes the commands that requests declare: fields without a default are arguments, the others options."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, get_type_hints

import msgspec
import typer
from typer.main import get_group

from lucos.api.requests import Request
from lucos.api.web import Role, role_name
from lucos.cli.invocation import Cli
from lucos.cli.options import role_of
from lucos.cli.output.columns import COLUMNS
from lucos.cli.output.render import Column, fact_lines
from lucos.cli.signatures import command
from lucos.common.bad_values import explained
from lucos.common.errors import InputError
from lucos.common.plain import one_line
from lucos.model import Outcome

_MEANING = re.compile(r"^`(\w+)`: (.+)\n?", re.MULTILINE)


def make_command(name: str, kind: type[Request[Any]]) -> Any:
    """Build a request's command. The help is its docstring, where "`field`: meaning" explains a field."""
    assert kind.command is not None
    words, example = kind.command
    text = inspect.cleandoc(kind.__doc__ or "")
    meanings = {field: meaning[0].upper() + meaning[1:] for field, meaning in _MEANING.findall(text)}
    types = get_type_hints(kind)  # without their constraints, which `_request` checks
    parameter = partial(inspect.Parameter, kind=inspect.Parameter.KEYWORD_ONLY)
    parameters = [parameter("cli", annotation=Cli)]
    for field in msgspec.structs.fields(kind):
        told = meanings.get(field.name, "")
        given = typer.Argument(help=told) if field.required else typer.Option(_spelled(field), help=told)
        if types[field.name] is Role:
            given.parser, given.metavar = role_of, "ROLE"
            given.show_default = not field.required and role_name(field.default)
        default = inspect.Parameter.empty if field.required else field.default
        parameters.append(
            parameter(field.name, default=default, annotation=Annotated[types[field.name], given])
        )

    def run(cli: Cli, **values: Any) -> None:
        request = _request(kind, values, words)
        _show(cli, cli.act(request, f"{words} {request.subject}".rstrip()))

    run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    app = typer.Typer(add_completion=False)
    command(app, f"luc {words} {example}".rstrip(), name=name, help=_MEANING.sub("", text).strip())(run)
    return get_group(app).commands[name]


def _spelled(field: msgspec.structs.FieldInfo) -> str:
    """A field as users type it. Options leave out the unit of seconds, as `--timeout` does."""
    return field.name.upper() if field.required else "--" + field.name.removesuffix("_s").replace("_", "-")


def _request(kind: type[Request[Any]], values: dict[str, Any], words: str) -> Request[Any]:
    for field in msgspec.structs.fields(kind):
        try:
            msgspec.convert(values[field.name], field.type)
        except msgspec.ValidationError as error:
            hint = f"luc {words} --help shows how it is used"
            why = explained(error, field.type, {}).replace("the input", "it", 1)
            raise InputError(
                f"{_spelled(field)} cannot be {values[field.name]!r}: {why}", hint=hint
            ) from None
    return kind(**values)


def _show(cli: Cli, result: Any) -> None:
    def cell(field: str) -> Callable[[Any], str]:
        return lambda row: str(getattr(row, field))

    rows = result if isinstance(result, list) else [result]
    if not rows or not isinstance(rows[0], msgspec.Struct):
        cli.show(result, lambda: [one_line("done" if row is None else str(row)) for row in rows] or ["none"])
        return
    plain = [Column(field.upper().replace("_", " "), cell(field)) for field in rows[0].__struct_fields__]
    columns = COLUMNS.get(type(rows[0]), plain)
    if rows is not result:
        title, *more = columns
        facts = {column.title.lower(): column.cell(result) for column in more}
        cli.show(result, lambda: fact_lines(one_line(title.cell(result)), facts))
    elif isinstance(rows[0], Outcome):
        cli.report(rows)
    else:
        cli.show_rows(rows, columns)
