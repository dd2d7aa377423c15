"""Gives `--owner` to the commands that create objects, or select objects by tag."""

from __future__ import annotations

import re
from typing import Any

from typer.core import TyperOption

from lucos.common.errors import InputError

_COMMANDS = re.compile(
    "launch|run|plan|apply|deploy|import|ps|start|stop|reboot|reset|kill|rm|pause|suspend|resume|exec|ve ls|"
    "job submit|disk (create|ls)|image (import|clone|pull|ls)|checkpoint create|backup (create|restore|ls|rm)"
)
_HELP = "Act for this owner: your name, or group:NAME."


def add_owner_choice(command: Any, path: str) -> None:
    for name, subcommand in getattr(command, "commands", {}).items():
        add_owner_choice(subcommand, f"{path} {name}")
    if not _COMMANDS.fullmatch(path):
        return
    invoke = command.invoke

    def invoke_for_owner(context: Any) -> Any:
        if (owner := context.params.pop("owner", None)) is None:
            return invoke(context)
        from lucos.api.client import Client
        from lucos.api.web import OWNER_PATTERN

        if not re.fullmatch(OWNER_PATTERN, owner.lower()):
            raise InputError(
                f"--owner {owner!r} is neither a user nor group:NAME", hint="luc quota ls lists them"
            )
        Client.default_owner = owner.lower()
        try:
            return invoke(context)
        finally:
            Client.default_owner = ""

    command.params.append(TyperOption(param_decls=["--owner"], metavar="OWNER", help=_HELP))
    command.invoke = invoke_for_owner
