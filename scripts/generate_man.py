"""Writes the manual page luc(1) and shell completions below a folder such as /usr/share."""

from __future__ import annotations

import gzip
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer
from typer.completion import get_completion_script
from typer.main import get_command

import lucos
from lucos.cli.main import app

COMPLETIONS = {
    "bash": "bash-completion/completions/luc",
    "zsh": "zsh/vendor-completions/_luc",
    "fish": "fish/vendor_completions.d/luc.fish",
}


def _text(text: str) -> str:
    """Escapes text so that roff reads no line as a request."""
    escaped = text.replace("\\", "\\e").replace("-", "\\-")
    return "\n".join(f"\\&{line}" if line[:1] in (".", "'") else line for line in escaped.splitlines())


def _pages(command: Any, path: str, context: Any) -> Iterator[str]:
    """The command and its subcommands, each with its options."""
    commands = getattr(command, "list_commands", None)
    if commands is not None:
        for name in commands(context):
            below = command.get_command(context, name)
            if not below.hidden:
                yield from _pages(
                    below, f"{path} {name}", typer.Context(below, parent=context, info_name=name)
                )
        return
    usage = " ".join(command.collect_usage_pieces(context))
    yield f".SS {_text(f'{path} {usage}')}\n{_text((command.help or '').replace(chr(8), ''))}"
    for parameter in command.params:
        record = parameter.get_help_record(context)
        if record is not None and not parameter.hidden and "--help" not in parameter.opts:
            yield f".TP\n.B {_text(record[0])}\n{_text(record[1])}"


def main(share: Path) -> None:
    command = get_command(app)
    context = typer.Context(command, info_name="luc")
    title = f'.TH LUC 1 "" "LUC OS {lucos.__version__}" "User Commands"'
    name = f".SH NAME\nluc \\- {_text(command.help)}"
    codes = _text((command.epilog or "").partition("Exit codes:")[2].strip("\n"))
    page = "\n".join(
        (title, name, ".SH COMMANDS", *_pages(command, "luc", context), ".SH EXIT STATUS", ".nf", codes, "")
    )
    manual = share / "man/man1/luc.1.gz"
    manual.parent.mkdir(parents=True, exist_ok=True)
    manual.write_bytes(gzip.compress(page.encode(), mtime=0))
    for shell, place in COMPLETIONS.items():
        script = get_completion_script(prog_name="luc", complete_var="_LUC_COMPLETE", shell=shell)
        (share / place).parent.mkdir(parents=True, exist_ok=True)
        (share / place).write_text(script + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
