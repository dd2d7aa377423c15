"""Sends a command to another autonomous site: `luc --site lyon stop shop`, or `luc stop lyon/shop`."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from lucos.common.errors import InputError, LucError, UnknownObject

_SITE = r"[A-Za-z0-9][\w.-]*"
_QUALIFIED = re.compile(rf"([^/:]*@)?({_SITE})/([^/:]+(?::.*)?)", re.DOTALL)
_WITHOUT_SOCKET = ("image ", "import")
"""These commands ask an agent, although they have no --socket."""
_LOCAL = (
    "experiment ",
    "site log",
    "user password",
    "user totp",
    "image serve",
    "image commit",
    "image prefetch",
)
_NAMED = ("info", "launch", "give", "ve ", "host ")
"""In these commands, the argument `name` may have a site."""
_SENT = (
    "adopt|alert|apply|audit|backup|cdrom|checkpoint|console|cp|deploy|disk|doctor|events|exec|forward|give|"
    "clone|template|rename|set|"
    "host|image|import|info|job|keys|kill|launch|load|metrics|migrate|near|network|operation|pause|plan|ps|"
    "reboot|release|reset|resume|rm|rules show|run|screen|ssh|start|stop|suspend|top|trash|usage|ve|web"
    "|lan"
)
_QUOTE_OR_COMMAND = re.compile(
    r"""(?<!\w)(?:'(?:\\.|[^'\\\n])*'|"(?:\\.|[^"\\\n])*")"""
    rf"|(?<![^\s(`])(luc )(?=(?:{_SENT})(?![\w-]))"
)


def with_site(text: str, site: str = "") -> str:
    """Add the site to suggested commands, which would otherwise act on local objects of the same name.

    Only for messages and hints. Quoted text is the user's, and stays unchanged.
    """
    from lucos.api.client import Client

    site = site or Client.default_site
    return _QUOTE_OR_COMMAND.sub(lambda it: f"luc --site {site} " if site and it[1] else it[0], text)


def site_note(result: str) -> str:
    """A result may contain the user's own text, so a note names the site for the commands in it."""
    from lucos.api.client import Client

    if not Client.default_site or with_site(result) == result:
        return ""
    return f"note: for these commands, type luc --site {Client.default_site} in place of luc"


def add_site_choice(command: Any, path: str, asking: Callable[[], AbstractContextManager[None]]) -> None:
    """Make a command and its subcommands ask the chosen site within `asking`, or refuse a site."""
    if subcommands := getattr(command, "commands", None):
        for name, subcommand in subcommands.items():
            add_site_choice(subcommand, f"{path} {name}", asking)
        return
    invoke = command.invoke
    asks_agent = path.startswith(_WITHOUT_SOCKET) or any(each.name == "socket" for each in command.params)

    def invoke_with_hint(context: Any, site: str | None) -> Any:
        try:
            with asking() if asks_agent else nullcontext():
                return invoke(context)
        except UnknownObject as error:
            if site or "socket" in context.params:  # image commands may use a private store
                from lucos.cli.site_hints import point_to_site

                point_to_site(error, context.params.get("socket") or "")
            raise

    def invoke_at_site(context: Any) -> Any:
        site = context.find_root().params.get("site")
        if asks_agent and not path.startswith(_LOCAL):
            arguments = [each.name for each in command.params if each.param_type_name == "argument"]
            site = _take_site(site, context.params, _qualifiable(path, arguments, context.params))
        elif site is not None:
            raise InputError(
                f"luc {path} cannot be sent to a site", hint="leave out the --site before the command"
            )
        if site is None:
            return invoke_with_hint(context, site)
        if not re.fullmatch(_SITE, site):
            raise InputError(f"{site!r} is not the name of a site", hint="luc site ls lists the sites")
        from lucos.api.client import Client

        Client.default_site = site
        try:
            return invoke_with_hint(context, site)
        except LucError as error:
            error.hint = with_site(error.hint)
            error.message = with_site(error.message)
            raise
        finally:
            Client.default_site = ""

    command.invoke = invoke_at_site


def _qualifiable(path: str, arguments: list[str], values: dict[str, Any]) -> list[str]:
    """The arguments that name a VE, a VM or a host."""
    if path == "cp":  # beside VM:PATH, a/b:c is a local file
        with_colon = [name for name in arguments if ":" in values[name]]
        return with_colon if len(with_colon) == 1 else []
    if path in ("image show", "image rm", "image export", "image tag"):
        return ["reference"]
    if path.startswith("network "):  # 192.0.2.0/24
        return []
    names = ("name",) if path.startswith(_NAMED) else ("ve", "vm", "target", "there")
    return [name for name in arguments if name in names]


def _take_site(site: str | None, values: dict[str, Any], names: list[str]) -> str | None:
    """Remove the site from these arguments, and return the command's site."""
    for name in names:
        if found := _QUALIFIED.fullmatch(values[name] or ""):
            user, named, rest = found.groups("")
            if site not in (None, named):
                raise InputError(f"the command names two sites, {site} and {named}", hint="name only one")
            site, values[name] = named, user + rest
    return site
