"""Options that many commands share."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterable
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from lucos.cli.site_runs import Question, current_run
from lucos.common.errors import InputError
from lucos.common.units import size_mib, whole_size
from lucos.model.tags import checked_tags

DIRECTORY = Path("/etc/luc")
CONFIG = DIRECTORY / "agent.toml"
_SYNONYMS = {"create": "add", "add": "create"}


class Format(StrEnum):
    TABLE = "table"
    JSON = "json"
    YAML = "yaml"


Output = Annotated[Format, typer.Option("--format", help="The output format.")]
Socket = Annotated[
    str,
    typer.Option("--socket", envvar="LUC_SOCKET", help="Socket of the agent to ask.", show_default=False),
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
Local = Annotated[bool, typer.Option("--local", help="Leave out other autonomous sites.")]
Watch = Annotated[bool, typer.Option("--watch", "-w", help="Print every event while it happens.")]
ForAll = Annotated[
    bool, typer.Option("--rules-for-all", help="Make the file's rules bind the VMs of all VEs.")
]
Tagged = Annotated[
    list[str] | None,
    typer.Option("--tag", help="Select by this tag. With several, all must match.", show_default=False),
]
NewTags = Annotated[
    list[str] | None, typer.Option("--tag", help="Give it this tag. May be repeated.", show_default=False)
]
AddedTags = Annotated[list[str] | None, typer.Argument(help="The tags to add.", show_default=False)]
RemovedTags = Annotated[
    list[str] | None, typer.Option("--remove", help="Remove this tag. May be repeated.", show_default=False)
]
WaitS = Annotated[
    float | None,
    typer.Option("--timeout", min=1, help="Stop waiting after this many seconds; the operation continues."),
]
TimeoutS = Annotated[float, typer.Option("--timeout", min=1, help="Give up after this many seconds.")]
RestartVms = Annotated[
    bool,
    typer.Option("--restart-vms", help="Restart VMs with host devices on other hosts. They cannot migrate."),
]


class HelpfulGroup(TyperGroup):
    """A group of commands that shows its help when none is named."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        return super().parse_args(ctx, args or ([] if ctx.resilient_parsing else ["--help"]))

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Accept `create` and `add` for each other, and answer an unknown verb with the known verbs."""
        verb = args[0]
        if self.commands and verb not in self.commands and not verb.startswith("-"):
            if (synonym := _SYNONYMS.get(verb, "")) in self.commands:
                args = [synonym, *args[1:]]
            elif not ctx.resilient_parsing:
                path = ctx.command_path
                verbs = ", ".join(sorted(name for name, each in self.commands.items() if not each.hidden))
                raise InputError(
                    f"{path} has no command {verb!r}", hint=f"its commands are {verbs}; see {path} --help"
                )
        return super().resolve_command(ctx, args)


def group(summary: str, example: str) -> typer.Typer:
    """An empty group of commands."""
    return typer.Typer(cls=HelpfulGroup, help=summary, epilog=examples(example))


def examples(*lines: str) -> str:
    """The end of a command's help: lines to copy."""
    return "\b\nExample:\n" + "\n".join(f"  {line}" for line in lines)


def tags_of(typed: list[str] | None) -> tuple[str, ...]:
    return checked_tags(typed or ())


def mib_of(text: str, option: str) -> int:
    if (mib := size_mib(text)) is None:
        hint = "write the new total, such as 20g" if text.startswith("+") else "write 512m or 2g"
        raise InputError(f"{option}: {text!r} is not a size", hint=hint)
    return round(mib)


def gib_of(size: str, option: str, least: int = 1) -> int:
    """The size of a disk, rounded up. A number without a unit means GiB."""
    size_gib = whole_size("_gib", mib_of(f"{size}g" if size.isdecimal() else size, option))
    if not least <= size_gib <= 16384:
        raise InputError(f"{option}: a disk has 1 to 16384 GiB, not {size_gib}")
    return size_gib


def memory_option(
    meaning: str,
    least: float = -math.inf,
    most: float = math.inf,
    number: type[float] = int,
    name: str = "--memory",
) -> Any:
    """An option that takes a size with a unit, or a number of MiB."""

    def size(text: str) -> float:
        try:
            mib = number(text)
        except ValueError:
            mib = number(mib_of(text, name))
        if not least <= mib <= most:
            raise typer.BadParameter(f"{text} is not in the range of {least} to {most} MiB")
        return mib

    return typer.Option(name, parser=size, metavar="SIZE", help=f"{meaning} In MiB, or such as 2g.")


def device_option(text: str) -> Any:
    return typer.Option("--device", metavar="CLASS[=N]", help=f"{text} May be repeated.", show_default=False)


def device_counts(texts: Iterable[str] | None) -> dict[str, int] | None:
    counts: dict[str, int] = {}
    for text in texts or ():
        if not (found := re.fullmatch(r"([a-z][a-z0-9-]{0,31})(?:=([0-9]{1,6}))?", text)):
            hint = "write it as --device a100=2; luc device ls lists the classes"
            raise InputError(f"--device {text!r} is not CLASS or CLASS=N", hint=hint)
        counts[found[1]] = counts.get(found[1], 0) + int(found[2] or 1)
    return counts or None


def role_of(text: str) -> str:
    """The stored value of a role, given by name or by that value."""
    from lucos.api.web import ROLES

    if (stored := ROLES.get(text, text)) not in ROLES.values():
        raise typer.BadParameter(f"{text!r} is not one of {', '.join(ROLES)}")
    return str(stored)


def confirm(question: str, yes: bool) -> None:
    """Ask for confirmation, unless `yes`. Raises `typer.Abort` on no, and `InputError` without a terminal."""
    if yes:
        return
    from lucos.api.client import Client

    if run := current_run():
        if not run.ask(Question(question)):
            raise typer.Abort
        return
    if Client.default_site:
        question = f"at the site {Client.default_site}: {question}"
    require_terminal(question)
    typer.confirm(question, abort=True)


def agrees(question: str) -> bool:
    """Ask about an optional step. Without a terminal, the answer is no."""
    if not sys.stdin.isatty():
        return False
    if run := current_run():
        return run.ask(Question(question, is_optional=True))
    return typer.confirm(question, default=None, err=True)


def require_terminal(question: str) -> None:
    if not sys.stdin.isatty():
        raise InputError(
            f"there is no terminal to ask: {question}", hint="add --yes to continue without asking"
        )
