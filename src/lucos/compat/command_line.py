"""The command line of releases up to 0.3.0. These forms keep working, and help does not show them."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Any

# Old form: current form. An option follows the current name of its command.
RENAMED = {
    "node": "host",
    "node remove": "host rm",
    "node leave": "host stop-agent",
    "init": "cluster create",
    "invite": "cluster invite",
    "join": "cluster join",
    "leave": "cluster leave",
    "recover": "cluster recover",
    "upgrade": "cluster upgrade",
    "queue": "job",
    "checkpoint": "checkpoint create",
    "checkpoints": "checkpoint ls",
    "restore": "checkpoint restore",
    "undo": "trash restore ve",
    "disk recover": "trash restore disk",
    "disk purge": "trash purge",
    "disk revert": "disk restore",
    "image revert": "image restore",
    "image info": "image show",
    "backup run": "backup create",
    "web status": "web show",
    "launch --cpu": "launch --cpus",
    "deploy --cores": "deploy --cpus",
    "deploy --memory-mib": "deploy --memory",
    "quota set --memory-mib": "quota set --memory",
    "lab up --memory-mib": "lab up --memory",
    "trace import --cpu": "trace import --cpus",
    "trace import --memory-mib": "trace import --memory",
    "trace import --machine-cores": "trace import --machine-cpus",
    "trace import --machine-memory-mib": "trace import --machine-memory",
    "stop --timeout": "stop --shutdown-timeout",
    "backup verify --timeout": "backup verify --boot-timeout",
    "cluster upgrade --timeout": "cluster upgrade --health-timeout",
    "backup create --luc": "backup create --cluster",
    "sim run --laws": "sim run --invariants",
    "sim replay --node": "sim replay --host",
    "cluster create --node": "cluster create --host",
    "cluster join --node": "cluster join --host",
    "image ls --room": "image ls --usage",
    "adopt --node": "adopt --host",
    "lab up --nodes": "lab up --hosts",
    "solve --json": "solve --summary",
}
# Old forms that are more than a new name. Hidden options and `cli.options.role_of` accept these forms.
RESHAPED = {
    "COMMAND -o json": "COMMAND --format json",
    "COMMAND --output json": "COMMAND --format json",
    "disk ls --set-aside": "trash ls",
    "check --json": "check --format json",
    "checkpoints VE --rm NUMBER": "checkpoint rm VE NUMBER",
    "COMMAND --role look": "COMMAND --role viewer",
    "COMMAND --role operate": "COMMAND --role operator",
    "COMMAND --role govern": "COMMAND --role admin",
}
_BARE_VERBS = ("ls", "list", "show", "delete", "remove")
"""Without an argument, these words are verbs unless a VE or VM has that name."""
_CHECKPOINT_VERBS = ("create", "add", "restore", "rollback", "revert", "rm", *_BARE_VERBS)
_CHECKPOINT_VALUES = ("--note", "-o", "-wo", "--output", "--socket")

Exists = Callable[[str, str], bool]
"""Given a name and a socket: whether a VE or VM has that name."""


def current_words(words: list[str], exists: Exists = lambda _name, _socket: False) -> list[str]:
    """The words after `luc`, with the current name of the command."""
    if words[:1] == ["checkpoint"] and _has_verb(words[1:], exists):
        return words
    for length in (2, 1):
        old = " ".join(words[:length])
        if old in RENAMED and " --" not in old:
            return [*RENAMED[old].split(), *words[length:]]
    return words


def _has_verb(words: list[str], exists: Exists) -> bool:
    """Tell `luc checkpoint VERB` from `luc checkpoint TARGET`, where the target may be named like a verb."""
    if not words or words[0] not in _CHECKPOINT_VERBS:
        return words[:1] == ["--help"]
    options, rest = {}, iter(words[1:])
    for word in rest:
        option, equals, value = word.partition("=")
        if option in _CHECKPOINT_VALUES:
            options[option] = value if equals else next(rest, "")
        elif not word.startswith(("--memory", "--watch", "-w", "-o")):
            return True  # the old form took no such word after a target
    return words[0] in _BARE_VERBS and not exists(words[0], options.get("--socket", ""))


def add_old_options(command: Any, path: str) -> None:
    """Give a command and its subcommands a hidden alias for each renamed option."""
    for name, subcommand in getattr(command, "commands", {}).items():
        add_old_options(subcommand, f"{path} {name}")
    taken = {spelling for option in command.params for spelling in option.opts}
    for option in list(command.params):
        current = f"{path} {option.opts[0]}"
        spellings = [old.split()[-1] for old, new in RENAMED.items() if new == current and " --" in old]
        if option.name == "output" and "-o" not in taken:
            spellings += ["-o", "--output"]
        if spellings:
            # The parser stores a value under the option's name, which the alias shares.
            alias = copy(option)
            alias.opts, alias.hidden, alias.expose_value = spellings, True, False
            command.params.append(alias)
