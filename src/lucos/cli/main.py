"""The root of `luc`: finds the command's module, and turns every error into a line and an exit code."""

from __future__ import annotations

import io
import os
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import typer
from typer.main import get_command, get_group

from lucos.cli.options import HelpfulGroup
from lucos.cli.site_choice import WORDS, add_site_choice
from lucos.common.errors import InputError, LucError
from lucos.compat.command_line import add_old_options, current_words

# The headings of `luc --help`. Below each are its commands, with the module in `commands` that has each.
# A command that a request declares has no module.
SECTIONS: dict[str, dict[str, str]] = {
    "Everyday": {
        "launch": "vms.launch",
        "run": "vms.lifecycle",
        "ps": "vms.status",
        "top": "vms.status",
        "info": "vms.status",
        "events": "vms.status",
        "set": "vms.settings",
        "start": "vms.lifecycle",
        "stop": "vms.lifecycle",
        "reboot": "vms.lifecycle",
        "rm": "vms.lifecycle",
        "ssh": "guests.ssh_forward",
        "console": "vms.lifecycle",
    },
    "VMs and VEs": {
        "plan": "vms.plan_apply",
        "apply": "vms.plan_apply",
        "rename": "vms.rename",
        "clone": "vms.clone",
        "template": "vms.clone",
        "deploy": "vms.deploy",
        "migrate": "vms.lifecycle",
        "near": "vms.near",
        "pause": "vms.lifecycle",
        "suspend": "vms.lifecycle",
        "resume": "vms.lifecycle",
        "reset": "vms.lifecycle",
        "kill": "vms.lifecycle",
        "ve": "hosts.node",
        "job": "vms.queue",
        "operation": "vms.operation",
    },
    "Reach guests": {
        "exec": "guests.exec",
        "cp": "guests.cp",
        "screen": "guests.screen",
        "forward": "guests.ssh_forward",
    },
    "Storage": {
        "disk": "storage.disk",
        "pool": "storage.pool",
        "cdrom": "storage.cdrom",
        "image": "storage.image",
        "checkpoint": "vms.checkpoints",
        "trash": "storage.trash",
        "backup": "storage.backup",
    },
    "Hosts": {
        "host": "hosts.node",
        "site": "sites.site",
        "rollout": "sites.rollout",
        "rules": "hosts.rules",
        "network": "hosts.network",
        "lan": "hosts.network",
        "power-saving": "power.power_saving",
        "device": "vms.device",
        "doctor": "hosts.doctor",
        "alert": "hosts.alert",
        "energy": "power.energy",
        "metrics": "hosts.metrics",
        "keys": "hosts.keys",
        "cluster": "hosts.setup",
        "agent": "hosts.setup",
        "driver": "hosts.driver",
    },
    "Access": {
        "web": "hosts.web",
        "token": "hosts.web",
        "user": "hosts.logins",
        "group": "hosts.owners",
        "quota": "hosts.owners",
        "give": "hosts.owners",
        "usage": "hosts.owners",
        "audit": "hosts.web",
        "login": "hosts.logins",
        "logout": "hosts.logins",
        "whoami": "",
    },
    "VMs from elsewhere": {
        "import": "vms.import_vm",
        "adopt": "vms.adopt",
        "release": "vms.adopt",
    },
    "Offline placement": {
        "solve": "placement.solve",
        "check": "placement.solve",
        "explain": "placement.solve",
        "fmt": "placement.fmt",
    },
    "Labs and simulation": {
        "demo": "simulation.lab",
        "lab": "simulation.lab",
        "load": "vms.lifecycle",
        "experiment": "simulation.experiment",
        "sim": "simulation.sim",
        "trace": "simulation.trace",
    },
}
COMMANDS = {name: module for section in SECTIONS.values() for name, module in section.items() if module}
MORE = "More"
"""The heading of the commands that requests declare outside a group, unless `SECTIONS` lists them."""

HELP = """Usage: luc [--site SITES] COMMAND [ARGS]... | --version | --install-completion
{summary}

{commands}

Nouns take verbs: ls, show, create or add, rm, restore. See luc COMMAND --help.
Example: luc launch debian web; luc host ls; luc ps --format json
Exit codes: 0 done, 1 aborted, 2 bad input, 3 missing requirement, 4 no answer,
            5 refused, 6 failed, 130 interrupted
"""
EPILOG = """Exit codes:
  0  done
  1  aborted, or an error of luc itself
  2  what was typed or written is wrong; no such VM, VE, host or image
  3  not root, or a program or library is absent or too old
  4  the agent or a peer does not answer
  5  refused: understood, but it cannot be done now
  6  begun, and ended in another state than the one wanted
  130  interrupted
luc solve, check and explain have other codes: their --help lists them.
"""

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

_TAKES_OWNER = re.compile(
    "launch|run|plan|apply|deploy|import|ps|start|stop|reboot|reset|kill|rm|pause|suspend|resume|exec|ve ls|"
    "job submit|disk (create|ls)|image (import|clone|pull|ls)|checkpoint create|backup (create|restore|ls|rm)"
)


@contextmanager
def _showing_delays() -> Iterator[None]:
    """Any request may wait in a queue, also that of a command without a progress display."""
    from lucos.api.client import Client
    from lucos.cli.output.render import delay_printer, warn
    from lucos.model.events import EventKind

    delays = delay_printer()
    Client.default_on_event = lambda event: warn(event) if event.kind == EventKind.WARNING else delays(event)
    try:
        yield
    finally:
        Client.default_on_event = None


def _in_sites(*arguments: Any) -> None:
    from lucos.cli.many_sites import invoke_in_sites  # too slow to import for each command

    invoke_in_sites(*arguments)


def _declared(*group: str) -> dict[str, Any]:
    """The requests that declare a command in this group, or at the top level, by the command's name."""
    from lucos.api.requests import REQUESTS

    named = ((kind.command.words.split(), kind) for kind in REQUESTS.values() if kind.command)
    return {words[-1]: kind for words, kind in named if tuple(words[:-1]) == group}


def _add_declared(command: Any, *path: str) -> None:
    if isinstance(command, HelpfulGroup):
        for name, subcommand in command.commands.items():
            _add_declared(subcommand, *path, name)
        for name, kind in _declared(*path).items():
            from lucos.cli.declared_commands import make_command

            command.commands[name] = make_command(name, kind)


def sections() -> dict[str, list[str]]:
    """The names of all commands, by their headings."""
    more = {name: "" for name in _declared() if not any(name in names for names in SECTIONS.values())}
    found = {title: list(names) for title, names in (SECTIONS | {MORE: more}).items()}
    return {title: names for title, names in found.items() if names}


def _is_target(name: str, socket: str) -> bool:
    """Whether a VE or VM has this name, so that `luc checkpoint NAME` keeps its old meaning."""
    from lucos.api import requests
    from lucos.api.client import Client

    found = any(name in row.id.split(".") for row in Client(socket).call(requests.Ps(stopped=True)))
    if found:
        print(f"creating a checkpoint, because a VE or VM is named {name}", file=sys.stderr)
        print("to list checkpoints instead: luc checkpoint ls --format table", file=sys.stderr)
    return found


def add_option_warnings(command: Any, path: str) -> None:
    """Warns of an option that has no effect beside the others. A refusal would break existing scripts."""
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


def add_owner_choice(command: Any, path: str) -> None:
    """Gives `--owner` to the commands that create objects, or select objects by tag."""
    for name, subcommand in getattr(command, "commands", {}).items():
        add_owner_choice(subcommand, f"{path} {name}")
    if not _TAKES_OWNER.fullmatch(path):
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

    command.params += _owner_option()
    command.invoke = invoke_for_owner


def _owner_option() -> list[Any]:
    """Typer builds options only from a signature."""
    holder = typer.Typer(add_completion=False)

    @holder.command()
    def _(
        owner: str | None = typer.Option(
            None, "--owner", metavar="OWNER", help="Act for this owner: your name, or group:NAME."
        ),
    ) -> None: ...

    return get_command(holder).params


def simplify_help(command: Any) -> None:
    """Typer shows Python's types: `<bool>` suggests that a flag takes a value, and `<list[str]>` a list."""
    for subcommand in getattr(command, "commands", {}).values():
        simplify_help(subcommand)
    format_help = command.format_help

    def format_simple_help(context: Any, formatter: Any) -> None:
        for each in command.get_params(context):
            if each.param_type_name == "option" and each.metavar is None:
                shown = re.sub(r"^<list\[(.+)\]>$", r"<\1>", each.display_type(context))
                each.metavar = "" if each.is_flag else shown
        format_help(context, formatter)

    command.format_help = format_simple_help


class LazyGroup(HelpfulGroup):
    """The commands of `COMMANDS`, each built when it is asked for: `luc ps` imports nothing of `luc lab`."""

    def list_commands(self, ctx: Any) -> list[str]:  # noqa: ARG002
        return [*COMMANDS, *_declared()]

    def get_command(self, ctx: Any, cmd_name: str) -> Any:  # noqa: ARG002
        command: Any
        if cmd_name not in COMMANDS:
            from lucos.cli.declared_commands import make_command

            if not (kind := _declared().get(cmd_name)):
                return None
            command = make_command(cmd_name, kind)
        else:
            module = import_module(f"lucos.cli.commands.{COMMANDS[cmd_name]}")
            command = get_group(module.app).commands[cmd_name]
        _add_declared(command, cmd_name)
        add_old_options(command, cmd_name)
        add_option_warnings(command, cmd_name)
        add_site_choice(command, cmd_name, _showing_delays, _in_sites)
        add_owner_choice(command, cmd_name)
        simplify_help(command)
        return command

    def format_help(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        """One screen of 80 by 24, from the names alone."""
        rows = (
            textwrap.fill(" ".join(names), 79, initial_indent=f"{title:21}", subsequent_indent=" " * 21)
            for title, names in sections().items()
        )
        formatter.write(HELP.format(summary=self.help, commands="\n".join(rows)))

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if not (ctx.resilient_parsing and args[:1] == ["checkpoint"]):  # completion offers the verbs
            args = current_words(args, _is_target)
        if args and not args[0].startswith("-") and args[0] not in COMMANDS and args[0] not in _declared():
            from lucos.cli.hints import hint_for

            raise InputError(f"there is no command {args[0]!r}", hint=hint_for(args[0], COMMANDS))
        ctx.meta[WORDS] = [*args]
        return super().resolve_command(ctx, args)


app = typer.Typer(cls=LazyGroup, pretty_exceptions_enable=False)


def _version(wanted: bool) -> None:
    if wanted:
        from lucos import __version__

        print(f"luc {__version__}")
        raise typer.Exit


@app.callback(epilog=EPILOG)
def root(
    version: bool = typer.Option(
        False, "--version", callback=_version, is_eager=True, help="Show the version and exit."
    ),
    site: str | None = typer.Option(
        None, help="Send the command to autonomous sites: NAME, tag:TAG or all, or several with commas."
    ),
) -> None:
    """Run VMs over many hypervisors as an operating system runs processes."""


def main(arguments: list[str] | None = None) -> None:
    """Run `luc` and exit with the code of `lucos.common.errors` (see `EPILOG`)."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if isinstance(sys.stdout, io.TextIOWrapper) and sys.stdout.encoding.lower() != "utf-8":
        sys.stdout.reconfigure(errors="backslashreplace")
    # On Debian 13, /tmp is memory, and our temporary files can be as large as disks.
    if os.access("/var/tmp", os.W_OK):
        os.environ.setdefault("TMPDIR", "/var/tmp")
    try:
        code = get_command(app)(arguments, prog_name="luc", standalone_mode=False)
        sys.stdout.flush()
    except BrokenPipeError:
        # The reader closed the pipe. The interpreter must not complain when it flushes at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        code = 1
    except KeyboardInterrupt:
        code = 130
    except typer.Abort:
        print("aborted", file=sys.stderr)
        code = 1
    except LucError as error:
        code = _complain(error.message, error.hint, error.exit_code)
    except OSError as error:
        if not (error.filename and error.strerror):
            raise
        code = _complain(f"cannot use {error.filename}: {error.strerror}", "check the path and its rights", 1)
    except Exception as error:
        # Typer's usage errors: their class lives in click or in typer, by the version.
        if not hasattr(error, "format_message"):
            raise
        from lucos.cli.hints import usage_message

        context = getattr(error, "ctx", None)
        path = context.command_path if context else "luc"
        message = usage_message(error)
        hint = f"{path} --help shows how it is used"
        if getattr(error, "option_name", "") == "--site" and message.startswith("No such option"):
            hint = f"--site goes before the command: luc --site SITE{path.removeprefix('luc')}"
        code = _complain(message, hint, 2)
    sys.exit(code if isinstance(code, int) else 0)


def _complain(message: str, hint: str, code: int) -> int:
    from lucos.cli.output.render import paint
    from lucos.common.plain import plain

    print(paint("error:", "red", sys.stderr), plain(message), file=sys.stderr)
    if hint:
        print(paint("hint:", "cyan", sys.stderr), plain(hint), file=sys.stderr)
    return code
