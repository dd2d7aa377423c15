"""The option `--restart` of commands that write a VE file."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from lucos.model.lifecycle import Restart

_VALUES = (*Restart, "yes", "no", "on", "off", "true", "false")
"""Words that are meant as a value. Typer answers the wrong ones with the choices."""

Restarts = Annotated[
    Restart | None,
    typer.Option("--restart", help="When the VM restarts by itself. Without a value: on-failure."),
]


class RestartCommand(TyperCommand):
    """Lets `--restart` stand without a value, which Typer's options cannot."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        words = [
            f"{word}={Restart.ON_FAILURE}" if word == "--restart" and after.lower() not in _VALUES else word
            for word, after in zip(args, [*args[1:], ""], strict=False)
        ]
        return super().parse_args(ctx, words)
