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

from lucos.api.requests import REQUESTS, Request
from lucos.api.web import Role, role_name
from lucos.cli.options import Format, Output, Socket, examples, role_of
from lucos.common.bad_values import explained
from lucos.common.errors import InputError
from lucos.model import Outcome

_MEANING = re.compile(r"^`(\w+)`: (.+)\n?", re.MULTILINE)


def declared(*group: str) -> dict[str, type[Request[Any]]]:
    """The requests that declare a command in this group, or at the top, by the command's name."""
    named = ((kind.command.words.split(), kind) for kind in REQUESTS.values() if kind.command)
    return {words[-1]: kind for words, kind in named if tuple(words[:-1]) == group}


def make_command(name: str, kind: type[Request[Any]]) -> Any:
    """Build a request's command. The help is its docstring, where "`field`: meaning" explains a field."""
    assert kind.command is not None
    text = inspect.cleandoc(kind.__doc__ or "")
    meanings = {field: meaning[0].upper() + meaning[1:] for field, meaning in _meanings(kind).items()}
    types = get_type_hints(kind)  # without their constraints, which `_run` checks
    parameter = partial(inspect.Parameter, kind=inspect.Parameter.KEYWORD_ONLY)
    parameters = []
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
    parameters += [
        parameter("output", default=Format.TABLE, annotation=Output),
        parameter("socket", default="", annotation=Socket),
    ]

    def command(**values: Any) -> None:
        _run(kind, **values)

    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    example = examples(f"luc {kind.command.words} {kind.command.example}".rstrip())
    app = typer.Typer(add_completion=False)
    app.command(name, help=_MEANING.sub("", text).strip(), epilog=example)(command)
    return get_group(app).commands[name]


def _meanings(kind: type[Request[Any]]) -> dict[str, str]:
    return dict(_MEANING.findall(inspect.cleandoc(kind.__doc__ or "")))


def _spelled(field: msgspec.structs.FieldInfo) -> str:
    """A field as users type it. Options leave out the unit of seconds, as `--timeout` does."""
    return field.name.upper() if field.required else "--" + field.name.removesuffix("_s").replace("_", "-")


def _run(kind: type[Request[Any]], output: Format, socket: str, **values: Any) -> None:
    from lucos.cli.commands.vms.lifecycle import act

    assert kind.command is not None
    for field in msgspec.structs.fields(kind):
        try:
            msgspec.convert(values[field.name], field.type)
        except msgspec.ValidationError as error:
            hint = f"luc {kind.command.words} --help shows how it is used"
            why = explained(error, field.type, {}).replace("the input", "it", 1)
            raise InputError(
                f"{_spelled(field)} cannot be {values[field.name]!r}: {why}", hint=hint
            ) from None
    request = kind(**values)
    _show(act(request, f"{kind.command.words} {request.subject}".rstrip(), False, socket), output)


def _show(result: Any, output: Format) -> None:
    from lucos.cli.commands.vms.lifecycle import report
    from lucos.cli.output.columns import COLUMNS
    from lucos.cli.output.render import Column, fact_lines, show, show_rows
    from lucos.common.plain import one_line

    def cell(field: str) -> Callable[[Any], str]:
        return lambda row: str(getattr(row, field))

    rows = result if isinstance(result, list) else [result]
    if not rows or not isinstance(rows[0], msgspec.Struct):
        show(
            result,
            output,
            lambda: [one_line("done" if row is None else str(row)) for row in rows] or ["none"],
        )
        return
    plain = [Column(field.upper().replace("_", " "), cell(field)) for field in rows[0].__struct_fields__]
    columns = COLUMNS.get(type(rows[0]), plain)
    if rows is not result:
        title, *more = columns
        facts = {column.title.lower(): column.cell(result) for column in more}
        show(result, output, lambda: fact_lines(one_line(title.cell(result)), facts))
    elif isinstance(rows[0], Outcome):
        report(rows, output)
    else:
        show_rows(rows, columns, output)
