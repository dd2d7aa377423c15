"""Sends a command to other autonomous sites: `luc --site tag:shop stop till`, or `luc stop lyon/shop`."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from lucos.common.errors import InputError, LucError, UnknownObject
from lucos.common.site_commands import at_site

if TYPE_CHECKING:
    from lucos.api.requests.nodes import SelectedSite

WORDS = "lucos.words"
"""The key of the command line, without the options of `luc` itself, in the context's `meta`."""
SELECTED = ContextVar[tuple["SelectedSite", ...]]("selected", default=())
"""The sites to which a command keeps that covers all sites by itself."""
InSites = Callable[[str, list["SelectedSite"], str, Any, Callable[[Any], Any]], None]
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
_NAMED = ("info", "launch", "give", "ve ", "host ", "disk ")
"""In these commands, the argument `name` may have a site."""
_UNKNOWN = re.compile(r"no (?:image|.*(?:host|node) is called) ([^\s/]+)")


def with_site(text: str, site: str = "") -> str:
    """Add the command's site to suggested commands, which could otherwise act on local namesakes."""
    from lucos.api.client import THREAD_SITE, Client

    return at_site(text, site or THREAD_SITE.get() or Client.default_site)


def site_note(result: str) -> str:
    """A result may contain the user's own text, so a note names the site for the commands in it."""
    from lucos.api.client import THREAD_SITE, Client

    if with_site(result) == result:
        return ""
    site = THREAD_SITE.get() or Client.default_site
    return f"note: for these commands, type luc --site {site} in place of luc"


def add_site_choice(
    command: Any, path: str, asking: Callable[[], AbstractContextManager[None]], in_sites: InSites
) -> None:
    """Make a command and its subcommands ask the chosen site within `asking`, or refuse a site.

    `in_sites` runs it for a selector.
    """
    if subcommands := getattr(command, "commands", None):
        for name, subcommand in subcommands.items():
            add_site_choice(subcommand, f"{path} {name}", asking, in_sites)
        return
    invoke = command.invoke
    asks_agent = path.startswith(_WITHOUT_SOCKET) or any(each.name == "socket" for each in command.params)

    def invoke_at_site(context: Any) -> Any:
        site = context.find_root().params.get("site")
        is_selector = site is not None and (site.lower() == "all" or not re.fullmatch(_SITE, site))
        if asks_agent and not path.startswith(_LOCAL):
            arguments = [each.name for each in command.params if each.param_type_name == "argument"]
            site = _take_site(site, context.params, _qualifiable(path, arguments, context.params))
        elif site is not None:
            hint = f"without --site, it acts here; for {site}, type it on a host of that site"
            raise InputError(f"luc {path} cannot be sent to a site", hint=hint)
        if not asks_agent:
            return invoke(context)
        if site is not None and is_selector:
            selected = _select(site, context.params.get("socket") or "")
            if any(each.name == site.lower() for each in selected):
                print("at the site all; --site all,site:all means every site", file=sys.stderr)
            elif selected:
                with asking():
                    return in_sites(site, selected, path, context, invoke)
            else:
                site = ""  # all sites of a cluster that has one registry
        # Each connection of `luc forward` finds its VM again, which may have migrated.
        with _sent_to(site or "", stays=path != "forward"), asking():
            try:
                return invoke(context)
            except UnknownObject as error:
                if site and error.message == f"there is no site {site!r}":
                    _suggest_sites(error, site, context.params.get("socket") or "")
                elif site or "socket" in context.params:  # image commands may use a private store
                    _mention_sites(error, context.params.get("socket") or "")
                raise

    command.invoke = invoke_at_site


def _select(selector: str, socket: str) -> list[SelectedSite]:
    from lucos.api import Client, requests
    from lucos.model.site_selector import SiteSelector

    SiteSelector.parse(selector)
    return Client(socket).call(requests.SelectSites(selector))


@contextmanager
def _sent_to(site: str, *, stays: bool) -> Iterator[None]:
    """Without a `site`, a command `stays` in the first other site in which the agent finds a name."""
    from lucos.api.client import Client

    def found(other: str) -> None:
        Client.default_site = other
        print(f"at the site {other}", file=sys.stderr, flush=True)

    Client.default_site, Client.default_on_site = site, found if stays else None
    try:
        yield
    except LucError as error:
        error.message, error.hint = with_site(error.message), with_site(error.hint)
        if site and isinstance(error, UnknownObject) and error.message.startswith("no "):
            error.message = f"at the site {site}: {error.message}"
        raise
    finally:
        Client.default_site, Client.default_on_site = "", None


def _suggest_sites(error: UnknownObject, site: str, socket: str) -> None:
    """The error of a selector names a similar site or tag."""
    with suppress(LucError), _sent_to("", stays=False):
        try:
            _select(site, socket)
        except UnknownObject as unknown:
            error.hint = unknown.hint


def _mention_sites(error: UnknownObject, socket: str) -> None:
    """The names of hosts and images do not find their site."""
    from lucos.api import Client, requests

    with suppress(LucError):
        if (unknown := _UNKNOWN.fullmatch(error.message)) and Client(socket).call(requests.WhoAmI()).sites:
            error.hint += f"; that of another site is SITE/{unknown[1]}"


def _qualifiable(path: str, arguments: list[str], values: dict[str, Any]) -> list[str]:
    """The arguments that name a VE, a VM or a host."""
    if path == "cp":  # beside VM:PATH, a/b:c is a local file
        with_colon = [name for name in arguments if ":" in values[name]]
        return with_colon if len(with_colon) == 1 else []
    if path in ("image show", "image rm", "image export", "image tag"):
        return ["reference"]
    if path in ("backup export", "backup files"):
        return ["disk"]
    if path.startswith("network "):  # 192.0.2.0/24
        return []
    names = ("name", "vm", "saved") if path.startswith(_NAMED) else ("ve", "vm", "target", "there")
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
