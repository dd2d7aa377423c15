"""Warns of an option that has no effect beside the others. A refusal would break existing scripts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

NEEDS: dict[str, dict[str, str]] = {
    "backup verify": {"timeout_s": "boot"},
    "plan": {"for_all": "file"},
    "sim compare": dict.fromkeys(("facets", "figures", "x"), "plot"),
}
"""By command: parameters that work only together with another one."""
OVERRIDDEN: dict[str, dict[str, str]] = {
    "backup files": {"output": "to"},
    "backup prune": {"abandon": "dry_run"},
    "host drain": {"timeout_s": "wait"},
    "import": {"disk": "dry_run"},
    "info": {"output": "file"},
    "solve": {"form": "summary"},
    "top": {"interval": "once"},
    "usage": {"output": "csv"},
}
"""By command: parameters that another one switches off."""


def add_option_warnings(command: Any, path: str) -> None:
    if subcommands := getattr(command, "commands", None):
        for name, subcommand in subcommands.items():
            add_option_warnings(subcommand, f"{path} {name}")
        return
    invoke = command.invoke

    def invoke_with_warnings(context: Any) -> Any:
        for text in _warnings(command, path, context.params):
            from lucos.cli.output.render import say

            say(f"warning: {text}")
        return invoke(context)

    command.invoke = invoke_with_warnings


def _warnings(command: Any, path: str, values: dict[str, Any]) -> Iterator[str]:
    given = {
        each.name for each in command.params if values.get(each.name) not in (each.default, None, (), [])
    }

    def spelled(name: str) -> str:
        found = next(each for each in command.params if each.name == name)
        words = found.secondary_opts if found.default is True else found.opts
        return name.upper() if found.param_type_name == "argument" else str(max(words, key=len))

    for name, other in NEEDS.get(path, {}).items():
        if name in given and other not in given:
            yield f"{spelled(name)} has no effect without {spelled(other)}"
    for name, other in OVERRIDDEN.get(path, {}).items():
        if name in given and other in given:
            yield f"{spelled(name)} has no effect with {spelled(other)}"
    if "key_file" in given and "target" in values:
        from lucos.cli.backup_access import is_address

        if not is_address(values["target"]):
            yield "--key-file has no effect unless --target is a path or URL"
