"""Reads the table [cloud-init] of a VE file."""

from __future__ import annotations

import re
from collections.abc import Callable
from email import message_from_string
from pathlib import Path

import msgspec

from lucos.environments.vefile.options import ReadOptions
from lucos.errors import InputError
from lucos.model import CloudInit
from lucos.plain import counted
from lucos.tomlfile import Places

# Each VM's spec has a copy of the data, and one registry record holds the specs of all VMs of a VE.
TOLD_BYTES_MAX = 16 * 1024
TOLD_BYTES_SUM_MAX = 512 * 1024

# Options before a key, as in sshd's authorized_keys: from="192.0.2.10",no-pty
_OPTION = r'[\w-]++(?:="(?:[^"\\]|\\.)*+")?'
_OPTIONS = rf"{_OPTION}(?:,{_OPTION})*+[ \t]+"
_KEY = re.compile(rf"(?:{_OPTIONS})?(?:ssh|ecdsa|sk)-[\w@.-]+[ \t]+[A-Za-z0-9+/=]+(?:[ \t].*)?")
_USER = re.compile(r"[a-z_][a-z0-9_-]{0,31}")
# cloud-init recognises the type of user-data by these prefixes, ignoring case and leading empty lines.
# Source: cloudinit/handlers/__init__.py, INCLUSION_TYPES_MAP.
_FORMS = (
    "#!",
    "#cloud-config",
    "#cloud-boothook",
    "#include",
    "#part-handler",
    "#upstart-job",
    "## template: jinja",
)
_NEAR = re.compile(r"^[ \t]*#+[ \t]*cloud[-_ ]?config[ \t]*$", re.IGNORECASE | re.MULTILINE)
_FIRST_LINE = "cloud-init knows what it is by its first line: #cloud-config, or #! of a script"

Wrong = Callable[[str, str, str], InputError]


class CloudInitTable(msgspec.Struct, forbid_unknown_fields=True):
    user: str = ""
    ssh_keys: list[str] = []
    user_data: str = ""


def read_cloud_init(
    table: CloudInitTable | None, vms: int, places: Places, folder: Path, reading: ReadOptions
) -> CloudInit | None:
    """The cloud-init data for each of `vms` VMs. File names are relative to `folder`."""
    if table is None:
        return None

    def wrong(key: str, message: str, hint: str) -> InputError:
        return places.error(f"cloud-init.{key}: {message}", "cloud-init", 0, key, hint=hint)

    def place(name: str) -> Path:
        # A path that starts with ~ is in a home folder, not relative to the VE file.
        return Path(name) if name.startswith("~") else folder / name

    def read(key: str, name: str) -> str:
        try:
            if name not in reading.texts:
                reading.texts[name] = reading.read(place(name))
            return reading.texts[name]
        except (InputError, RuntimeError, ValueError) as error:  # unknown home, invalid path
            raise wrong(key, str(error), getattr(error, "hint", "")) from None

    if table.user and not _USER.fullmatch(table.user):
        raise wrong("user", f"{table.user!r} is not the name of a user", "")
    keys = [key for given in table.ssh_keys for key in _keys(given, read, wrong)]
    data, name = table.user_data, ""
    if data and "\n" not in data.strip() and not data.lstrip().startswith("#"):
        reading.files.append(place(data))
        data, name = read("user_data", data), f"{data} "
    # A script's #! must be on the very first line.
    data = re.sub(r"\A(?:[ \t]*\n)++", "", data)
    if data:
        _check_form(data, name, wrong)
    told = CloudInit(data, tuple(keys), table.user)
    size_bytes, most_bytes = len(msgspec.json.encode(told)), min(TOLD_BYTES_MAX, TOLD_BYTES_SUM_MAX // vms)
    if size_bytes > most_bytes:
        why = f"{size_bytes} bytes are too many: with {counted(vms, 'VM')} the limit is {most_bytes}"
        raise wrong("user_data", why, "let the guest download the rest")
    return told


def _keys(given: str, read: Callable[[str, str], str], wrong: Wrong) -> list[str]:
    """`given` itself if it is a public key, else the keys in the file that it names."""
    if _KEY.fullmatch(given.strip()):
        return [given.strip()]
    lines = [line.strip() for line in read("ssh_keys", given).split("\n")]
    keys = [line for line in lines if line and not line.startswith("#")]
    if not keys or not all(map(_KEY.fullmatch, keys)):
        hint = "name a file like id_ed25519.pub"
        if "BEGIN SSH2 PUBLIC KEY" in lines[0]:
            hint = f"PuTTY wrote it: ssh-keygen -i -f {given} prints it as others read it"
        raise wrong("ssh_keys", f"{given} is not a public key", hint)
    return keys


def _check_form(data: str, name: str, wrong: Wrong) -> None:
    """Refuse user-data that cloud-init would silently ignore."""
    head = data.lstrip().lower()
    if "mime-version:" in data[:4096].lower():
        _check_parts(data, wrong)
    elif head.startswith("content-type: multipart/"):
        raise wrong("user_data", f"{name}has parts, and no line MIME-Version: 1.0", "add it above the first")
    elif not head.startswith(_FORMS):
        near = _NEAR.search(data)
        hint = _FIRST_LINE
        if near:
            line = data.count("\n", 0, near.start()) + 1
            where = f"make its line {line} the first, written" if line > 1 else "write it without a space:"
            hint = f"{where} #cloud-config"
        what = "does not begin with #" if not head.startswith("#") else "begins with a comment"
        raise wrong("user_data", f"{name or 'the text '}{what}", hint)
    elif re.match(r"#cloud-config\s", head):
        _check_yaml(data, "", wrong)


def _check_parts(data: str, wrong: Wrong) -> None:
    message = message_from_string(data)
    if message.get_content_maintype() == "multipart" and not message.is_multipart():
        raise wrong("user_data", "the multipart data has no parts", "each begins with -- and the boundary")
    for number, part in enumerate(message.walk()):
        if part.get_content_type() == "text/cloud-config":
            content = part.get_payload(decode=True)
            text = content.decode(errors="replace") if isinstance(content, bytes) else ""
            _check_yaml(text, f"part {number}, " if number else "", wrong)


def _check_yaml(data: str, where: str, wrong: Wrong) -> None:
    import yaml  # here, as few files need it

    try:
        yaml.compose(data, yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise wrong("user_data", f"{where}its line {line} is not valid YAML: {error.problem}", "") from None
    except yaml.YAMLError as error:
        raise wrong("user_data", f"{where}not valid YAML: {error}", "") from None
    except RecursionError:
        raise wrong("user_data", f"{where}not valid YAML: too many lists in each other", "") from None
