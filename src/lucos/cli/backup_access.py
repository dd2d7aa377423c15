"""Direct access to a backup target, without an agent.

Keys and secrets are never command-line arguments, which all users can see.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated
from urllib.parse import parse_qs, quote

import typer

from lucos.api.backups import TargetAccess
from lucos.cli.site_runs import once_for_all_sites
from lucos.common.errors import InputError, Refused
from lucos.common.texts import read_text

KEY_VARIABLE = "LUC_BACKUP_KEY"
_NEEDED = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_OPTIONS = {
    "endpoint": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
    "region": ("AWS_REGION", "AWS_DEFAULT_REGION"),
}

KeyFile = Annotated[
    Path | None,
    typer.Option(help=f"A file with the target's key. Default: {KEY_VARIABLE}, or a prompt."),
]


def is_address(target: str) -> bool:
    """Whether `target` is a path or URL, rather than the name of a configured target."""
    return any(mark in target for mark in "/\\:") or "." in target.partition("@")[0]


def full_address(address: str) -> str:
    """Make a target address self-contained: the agent lacks our working directory and AWS variables."""
    if address.startswith("s3:"):
        for option, variables in _OPTIONS.items():
            value = next(filter(None, (os.environ.get(name, "").strip() for name in variables)), "")
            if value and option not in parse_qs(address.partition("?")[2]):
                address = (
                    f"{address.rstrip('/')}{'&' if '?' in address else '?'}{option}={quote(value, ':/')}"
                )
    return address if ":" in address.partition("/")[0] else os.path.abspath(address)


@once_for_all_sites
def key_from(key_file: Path | None) -> str:
    from lucos.storage.repository import check_key

    if key_file:
        return check_key(read_text(key_file))
    if given := os.environ.get(KEY_VARIABLE):
        return check_key(given)
    if not sys.stdin.isatty():
        raise InputError(
            "the key of the target is needed", hint=f"add --key-file FILE, or set {KEY_VARIABLE}"
        )
    return check_key(typer.prompt("the key of the target", hide_input=True, err=True))


def credentials_for(address: str) -> dict[str, str]:
    if not address.startswith("s3:"):
        return {}
    if not all(map(os.environ.get, _NEEDED)):
        raise InputError("a target on S3 needs credentials", hint=f"export {' and '.join(_NEEDED)}")
    return {
        name: os.environ[name].strip() for name in (*_NEEDED, "AWS_SESSION_TOKEN") if os.environ.get(name)
    }


def access_to(address: str, key_file: Path | None) -> TargetAccess:
    """A site's repository opens with its own key, or with the key of the whole target."""
    from lucos.storage.repository.keys import Keys
    from lucos.storage.repository.target import Objects, Target, site_in

    credentials, address, key = credentials_for(address), full_address(address), key_from(key_file)
    if site := site_in(address):
        try:
            Objects(Target(address, key, credentials)).close()
        except Refused:
            key = Keys(key).of_site(site)
    return TargetAccess(address, key, credentials)
