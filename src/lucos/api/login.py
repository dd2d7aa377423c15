"""The user's saved login: a host's address, a token, and the CA to trust."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from lucos.common.atomic_files import write_atomically
from lucos.common.errors import EnvironmentMissing, InputError, LucError
from lucos.model.ready import ready

SCHEME = "https://"


@ready
class SavedLogin(msgspec.Struct, frozen=True):
    """`authority`: the CA as PEM text; empty for the system's CAs. `of_luc`: it is the cluster CA.

    `spares`: the URLs of the cluster's hosts at the Unix time `listed_s`. `active`: the last that answered.
    """

    url: str
    token: str
    authority: str = ""
    of_luc: bool = False
    is_session: bool = False
    spares: tuple[str, ...] = ()
    listed_s: float = 0.0
    active: str = ""


def login_file() -> Path:
    folder = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(os.environ.get("LUC_LOGIN") or Path(folder, "luc", "login.json"))


def read_login() -> SavedLogin | None:
    path = login_file()
    if not os.path.exists(path):
        return None
    try:
        return msgspec.json.decode(path.read_bytes(), type=SavedLogin)
    except (OSError, ValueError) as error:
        raise InputError(f"cannot read {path}: {error}", hint="luc login writes it anew") from None


def update_login(login: SavedLogin, **changes: object) -> None:
    """Change the saved login, unless it is read-only or was replaced meanwhile."""
    with suppress(LucError):
        if (saved := read_login()) and (saved.url, saved.token) == (login.url, login.token):
            save_login(msgspec.structs.replace(saved, **changes))


def save_login(login: SavedLogin) -> None:
    """Only the user can read the file."""
    path = login_file()
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, msgspec.json.encode(login), 0o600)
    except OSError as error:
        hint = "LUC_LOGIN names another file"
        raise EnvironmentMissing(f"cannot write {path}: {error.strerror}", hint=hint) from None
