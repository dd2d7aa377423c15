"""Reads the table [cloud-init] of a VE file."""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from lucos.common.errors import InputError
from lucos.common.plain import counted
from lucos.common.tomlfile import Places
from lucos.environments.vefile.options import ReadOptions
from lucos.model import CloudInit

# Each VM's spec has a copy of the data, and one registry record holds the specs of all VMs of a VE.
CLOUD_INIT_BYTES_MAX = 16 * 1024
CLOUD_INIT_BYTES_SUM_MAX = 512 * 1024

# Options before a key, as in sshd's authorized_keys: from="192.0.2.10",no-pty
_OPTION = r'[\w-]++(?:="(?:[^"\\]|\\.)*+")?'
_OPTIONS = rf"{_OPTION}(?:,{_OPTION})*+[ \t]+"
_KEY = re.compile(
    rf"(?:{_OPTIONS})?(?P<type>(?:ssh|ecdsa|sk)-[\w@.-]+)[ \t]+(?P<data>[A-Za-z0-9+/=]+)(?:[ \t].*)?"
)
# What useradd takes: lib/chkname.c of shadow.
_USER = re.compile(r"(?![0-9]+\Z|\.\.?\Z|.{33})[A-Za-z0-9_.][A-Za-z0-9_.-]*\$?")

Wrong = Callable[[str, str, str], InputError]


class CloudInitTable(msgspec.Struct, forbid_unknown_fields=True):
    user: str = ""
    ssh_keys: list[str] = []
    user_data: str = ""


def names_file(user_data: str) -> bool:
    return bool(user_data) and "\n" not in user_data.strip() and not user_data.lstrip().startswith("#")


def is_key(text: str) -> bool:
    return bool(_KEY.fullmatch(text.strip()))


def path_of(name: str, folder: Path) -> Path:
    """A path that starts with ~ is in a home folder, not relative to the VE file."""
    return Path(name) if name.startswith("~") else folder / name


def read_cloud_init(
    table: CloudInitTable | None, vms: int, places: Places, folder: Path, reading: ReadOptions
) -> CloudInit | None:
    """The cloud-init data for each of `vms` VMs. File names are relative to `folder`."""
    if table is None:
        return None

    def wrong(key: str, message: str, hint: str) -> InputError:
        return places.error(f"cloud-init.{key}: {message}", "cloud-init", 0, key, hint=hint)

    def read(key: str, name: str) -> str:
        try:
            if name not in reading.texts:
                reading.texts[name] = reading.read(path_of(name, folder))
            return reading.texts[name]
        except InputError as error:
            located = wrong(key, str(error), error.hint)
            located.cause = error.cause
            raise located from None
        except (RuntimeError, ValueError) as error:  # unknown home, invalid path
            raise wrong(key, str(error), "") from None

    if table.user and not _USER.fullmatch(table.user):
        hint = "it has up to 32 letters, digits, dots, _ and -, and does not begin with -"
        raise wrong("user", f"{table.user!r} is not the name of a user", hint)
    keys = [key for given in table.ssh_keys for key in _keys(given, read, wrong)]
    data, name = table.user_data, ""
    if names_file(data):
        reading.files.append(path_of(data, folder))
        data, name = read("user_data", data), f"{data} "
    # A script's #! must be on the very first line.
    data = re.sub(r"\A(?:[ \t]*\n)++", "", data)
    cloud_init = CloudInit(data, tuple(keys), table.user)
    size_bytes, most_bytes = (
        len(msgspec.json.encode(cloud_init)),
        min(CLOUD_INIT_BYTES_MAX, CLOUD_INIT_BYTES_SUM_MAX // vms),
    )
    if size_bytes > most_bytes:
        why = f"{size_bytes} bytes are too many: with {counted(vms, 'VM')} the limit is {most_bytes}"
        raise wrong("user_data", why, "let the guest download the rest")
    reading.warnings += [f"cloud-init.ssh_keys: {warning}" for warning in _key_warnings(keys)]
    if data:
        # Here, as few files need YAML.
        from lucos.environments.vefile.identity import sharing_warnings
        from lucos.environments.vefile.user_data import check_user_data

        try:
            warnings = (*check_user_data(cloud_init, name), *sharing_warnings(data, vms))
            reading.warnings += [f"cloud-init.user_data: {each}" for each in warnings]
        except InputError as error:
            raise wrong("user_data", error.message, error.hint) from None
    return cloud_init


def _keys(given: str, read: Callable[[str, str], str], wrong: Wrong) -> list[str]:
    """`given` itself if it is a public key, else the keys in the file that it names."""
    if is_key(given):
        return [given.strip()]
    lines = [line.strip() for line in read("ssh_keys", given).split("\n")]
    keys = [line for line in lines if line and not line.startswith("#")]
    if not keys or not all(map(_KEY.fullmatch, keys)):
        hint = "name a file like id_ed25519.pub"
        if "BEGIN SSH2 PUBLIC KEY" in lines[0]:
            hint = f"it is in PuTTY's format: ssh-keygen -i -f {given} converts it"
        raise wrong("ssh_keys", f"{given} is not a public key", hint)
    return keys


def _is_whole(key: str) -> bool:
    """Whether the key's data is complete: length-prefixed fields, starting with its type (RFC 4253, 6.6)."""
    found = _KEY.fullmatch(key)
    assert found
    try:
        data = b64decode(found["data"])
    except ValueError:
        return False
    fields, end = [], 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start])
        fields.append(data[start:end])
    return end == len(data) and len(fields) > 1 and fields[0] == found["type"].encode()


def _key_warnings(keys: Sequence[str]) -> Iterator[str]:
    for number, key in enumerate(keys, 1):
        if "-cert-" in key.partition(" AAAA")[0]:
            yield f"key {number} is a certificate, which opens no account; name the key itself"
        elif not _is_whole(key):
            yield f"key {number} is cut short or damaged, and opens no account; copy it again"
