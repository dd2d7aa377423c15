"""Checks commands that the manual or the page shows, without running them."""

from __future__ import annotations

import shlex
from typing import Any

import typer
from typer.main import get_command

from lucos.cli.main import app
from lucos.compat.command_line import current_words


def resolve_command(words: list[str]) -> tuple[Any, list[str]]:
    """The command that `luc WORDS` would run, and the words left for it."""
    command: Any = get_command(app)
    words = current_words(words[2:] if words[:1] == ["--site"] else words)
    while hasattr(command, "list_commands"):
        assert words, "a group of commands, not a command"
        inner = command.get_command(typer.Context(command), words[0])
        assert inner is not None, f"there is no command {words[0]}"
        command, words = inner, words[1:]
    return command, words


def accepted(lines: str) -> str:
    """Raises unless luc takes each line, with its options, types and counts of arguments."""
    for line in lines.splitlines():
        program, *words = shlex.split(line)
        assert program == "luc", line
        command, words = resolve_command(words)
        command.make_context("luc", words)
    return lines
