"""The entries of a Proxmox VE export. Each field is used, listed as irrelevant, or reported."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Annotated, Any, ClassVar, TypeVar

import msgspec

from lucos.common.errors import InputError

EXPORT = "pvesh get /cluster/resources --output-format json, as root"
CONFIGS = "the guests' disks, with the grep command of the manual"
PARTS = {"sid": "ha/resources", "rule": "ha/rules", "group": "ha/groups", "jobnum": "replication"}
"""The optional lists below /cluster, by the key that marks their entries."""
_PART_NAMES = {part.replace("/", ""): part for part in PARTS.values()}
_PART_NAMES |= {"rules": "ha/rules", "groups": "ha/groups"}
# A heading without a list stands for a pvesh command that failed, so only the last one counts.
_SPACE = re.compile(r"\s*(?:#(.*)\s*)*")
_CONFIG = re.compile(r"^/etc/pve/nodes/[^/\n]+/(?:qemu-server|lxc)/(\d{1,9})\.conf:(.*)$", re.M)
_Size = Annotated[float, msgspec.Meta(ge=0, le=2.0**60)]


class Entry(msgspec.Struct):
    irrelevant: ClassVar[str] = ""


class Resource(Entry):
    """A node or a guest."""

    irrelevant: ClassVar[str] = "id disk maxdisk diskread diskwrite netin netout level cgroup-mode"
    type: str
    node: str
    vmid: int = 0
    name: str | int | None = None
    status: str | None = None
    template: int | bool = 0
    maxcpu: _Size = 0
    maxmem: _Size = 0
    cpu: float = 0
    mem: float = 0
    memhost: float = 0
    uptime: float = 0
    hastate: str = ""
    lock: str = ""
    pool: str | int = ""
    tags: str | int = ""
    host_arch: str = msgspec.field(default="x86_64", name="host-arch")


class Pool(Entry):
    irrelevant: ClassVar[str] = "id type cpu maxcpu mem uptime disk maxdisk"
    pool: str | int = ""
    maxmem: _Size = 0


class Storage(Entry):
    irrelevant: ClassVar[str] = "id type maxdisk"
    node: str = ""
    storage: str = ""
    shared: int | bool | None = None
    content: str = "images,rootdir"
    plugintype: str = ""
    status: str = "available"
    disk: float | None = None


class Replication(Entry):
    irrelevant: ClassVar[str] = "id type jobnum schedule rate comment source digest"
    guest: int
    target: str
    disable: int | bool = 0
    remove_job: str = ""


class Config(Entry):
    """A line of a guest's configuration file."""

    vmid: int
    config: str


class HaRule(Entry):
    irrelevant: ClassVar[str] = "comment digest order"
    rule: str
    type: str
    resources: str = ""
    nodes: str = ""
    affinity: str = ""
    strict: int | bool = 0
    disable: int | bool = 0
    errors: Any = None


class HaGroup(Entry):
    irrelevant: ClassVar[str] = "type comment digest"
    group: str
    nodes: str
    restricted: int | bool = 0
    nofailback: int | bool = 0


class HaResource(Entry):
    irrelevant: ClassVar[str] = "type comment digest max_restart max_relocate auto-rebalance"
    sid: str
    group: str = ""
    state: str = "started"
    failback: int | bool | None = None


T = TypeVar("T", bound=Entry)


class Entries:
    """The entries by kind. Those that nobody takes are left in `kinds`.

    `parts` are those of `PARTS` that the export has, with or without entries.
    """

    def __init__(self, entries: Sequence[dict[str, Any]], not_understood: dict[str, None]) -> None:
        self.kinds, self._not_understood = dict[str, list[dict[str, Any]]](), not_understood
        for entry in entries:
            keys = (key for key in ("rule", "sid", "group", "jobnum", "config", "empty") if key in entry)
            self.kinds.setdefault(next(keys, str(entry.get("type"))), []).append(entry)
        self.parts = {part for kind, part in PARTS.items() if kind in self.kinds}
        self.parts |= {str(entry.get("empty")) for entry in self.kinds.pop("empty", ())}

    def take(self, kind: str, form: type[T]) -> list[T]:
        return [entry for entry, _ in self.take_with_unknown(kind, form)]

    def take_with_unknown(self, kind: str, form: type[T]) -> list[tuple[T, list[str]]]:
        """The entries of a kind, each with the names of its unknown fields."""
        known, found = {*form.__struct_encode_fields__, *form.irrelevant.split()}, []
        for entry in self.kinds.pop(kind, ()):
            unknown = [key for key in entry if key not in known]
            self._not_understood |= dict.fromkeys(f"the field {key} of {kind} entries" for key in unknown)
            found.append((_typed(entry, form), unknown))
        return found


def entries_in(text: str, file_stem: str = "") -> list[dict[str, Any]]:
    """The objects of all lists in a text. The HTTP API has each list under `data`.

    Lines of the guests' configuration files, as grep prints them, become entries too. So does an empty list
    whose part is named, by a heading such as `# /cluster/ha/rules` or by the name of its own file.
    """
    found = [{"vmid": int(vmid), "config": line.strip()} for vmid, line in _CONFIG.findall(text)]
    decoder, text, at = json.JSONDecoder(), _CONFIG.sub("", text), 0
    while (space := _SPACE.match(text, at)) and space.end() < len(text):
        try:
            value, at = decoder.raw_decode(text, space.end())
        except json.JSONDecodeError as error:
            raise InputError(f"line {error.lineno}: not JSON: {error.msg}", hint=f"save {EXPORT}") from None
        except (RecursionError, ValueError):
            raise InputError("nested too deeply, or a number is too long") from None
        value = value.get("data") if isinstance(value, dict) else value
        if not isinstance(value, list) or not all(isinstance(entry, dict) for entry in value):
            raise InputError("this is no list of Proxmox VE", hint=f"save {EXPORT}")
        found += value
        alone = space.start() == 0 and not text[at:].strip()
        title = space[1] or (file_stem if alone else "")
        name = re.sub("[^a-z]", "", title.lower()).removeprefix("cluster")
        if not value and name in _PART_NAMES:
            found.append({"empty": _PART_NAMES[name]})
    return found


def how_to_add(part: str) -> str:
    return f"add /cluster/{part} below a line '# /cluster/{part}', even if the list is empty"


def _typed(entry: dict[str, Any], kind: type[T]) -> T:
    try:
        return msgspec.convert({k: v for k, v in entry.items() if v is not None}, kind, strict=False)
    except msgspec.ValidationError as error:
        name = entry.get("id") or entry.get("rule") or entry.get("group") or "an entry"
        raise InputError(f"{name}: {error}", hint=f"save {EXPORT}") from None


def words(text: str) -> list[str]:
    return re.findall(r"[^,;\s]+", text)


def vmid_of(sid: str) -> str:
    return sid.rpartition(":")[2]
