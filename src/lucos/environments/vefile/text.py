"""The text of a VE file, editable VM by VM."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from ipaddress import IPv4Address
from itertools import groupby
from typing import Any

from lucos.common.toml_editor import Data, TomlEditor
from lucos.common.units import SIZE_SUFFIXES, size_like, size_mib, without_unit
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import parse_ve
from lucos.model import VirtualEnvironment


def short(vm: str) -> str:
    return vm.partition(".")[2]


def names_in(group: Data) -> list[str]:
    if "count" not in group:
        return [group["name"]]
    return [f"{group['name']}{group.get('first', 1) + n}" for n in range(group["count"])]


def put(table: Data, keys: Mapping[str, Any]) -> None:
    """Set the keys. None removes a key. A size keeps its spelling."""
    for key, value in keys.items():
        spellings = (key, without_unit(key)) if key.endswith(SIZE_SUFFIXES) else ()
        with_unit = next((it for it in spellings if size_mib(table.get(it)) is not None), None)
        if value is None:
            table.pop(with_unit or key, None)
        elif with_unit:
            table[with_unit] = size_like(table[with_unit], key, value)
        elif table.get(key) != value:
            table[key] = value


def put_changes(table: Data, stated: Data, wanted: Data) -> None:
    """Set only what differs from the table's meaning, `stated`. So defaults that it spells out stay."""
    for key, value in differences(stated, wanted).items():
        had, inner = stated.get(key), table.get(key)
        if isinstance(inner, dict) and had is not None and value is not None:
            put_changes(inner, had, value)
        elif key == "card" and inner and had and value:
            # From the end, as the NIC in [[vm]] becomes the first card when it is disconnected.
            for card in zip(inner[::-1], had[::-1], value[::-1], strict=False):
                put_changes(*card)
            table[key] = deepcopy(value[: -len(inner)]) + inner[-len(value) :]
        else:
            put(table, {key: value})


def differences(stated: Data, wanted: Data) -> Data:
    return {key: wanted.get(key) for key in wanted | stated if stated.get(key) != wanted.get(key)}


class VeText(TomlEditor):
    """VMs have their short names here."""

    def parsed(self) -> VirtualEnvironment:
        """The VE without rules and cloud-init data, which need the cluster's names and the client's files."""
        tables = {key: value for key, value in self.data.items() if key not in ("constraints", "cloud-init")}
        return parse_ve("", reading=ReadOptions(tables=deepcopy(tables)))

    def divide(self, kinds: Mapping[str, object]) -> list[Data]:
        """Split `count` groups between VMs of different kinds. Returns the tables of the VMs in `kinds`."""
        groups = []
        for group in self.data["vm"]:
            counts = [len([*run]) for _, run in groupby(names_in(group), kinds.get)]
            groups.append(group)
            for count in counts[:-1]:
                rest = deepcopy(groups[-1])
                groups[-1]["count"] = count
                rest |= {"count": rest["count"] - count, "first": rest.get("first", 1) + count}
                for nic in (rest, *rest.get("card", ())):
                    if nic.get("address"):
                        address, slash, prefix = nic["address"].partition("/")
                        nic["address"] = f"{IPv4Address(address) + count}{slash}{prefix}"
                groups.append(rest)
        self.data["vm"] = groups
        return [group for group in groups if names_in(group)[0] in kinds]

    def tables_of(self, vms: Iterable[str]) -> list[Data]:
        """The tables that describe these VMs and no others."""
        return self.divide(dict.fromkeys(vms, True))

    def drop(self, array: str, tables: Iterable[Data]) -> None:
        if gone := {*map(id, tables)}:
            put(self.data, {array: [each for each in self.data[array] if id(each) not in gone] or None})

    def target(self, vms: Sequence[str]) -> str:
        """How [[publish]] names these VMs."""
        members: dict[str, set[str]] = {}
        for group in self.data["vm"]:
            members.setdefault(group["name"], set()).update(names_in(group))
        return next((name for name, names in members.items() if names == {*vms}), ",".join(vms))

    def direct(self, port: Data, vms: Sequence[str], at: int) -> None:
        """Make a [[publish]] table lead to the port `at` of these VMs."""
        is_implied = at == port["port"] and ":" not in port.get("to", ":")
        port["to"] = self.target(vms) + ("" if is_implied else f":{at}")

    def rename_vm(self, old: str, new: str) -> None:
        ports = self.parsed().published
        (table,) = self.tables_of([old])
        put(table, {"name": new, "count": None, "first": None})
        for disk in self.data.get("disk", ()):
            disk["vm"] = new if disk["vm"] == old else disk["vm"]
        for entry in ports:
            if old in (vms := [*map(short, entry.vms)]):
                port = self.port(entry.port, entry.protocol, entry.address)
                self.direct(port, [new if vm == old else vm for vm in vms], entry.at)
        self.replace_in_rules(rf"{re.escape(old)}(?![\w.(\[-])", new)

    def replace_in_rules(self, pattern: str, new: str) -> None:
        """Replace the pattern at the start of names, outside of comments."""
        if script := self.data.get("constraints", {}).get("plasma"):
            names = rf"(//.*|/\*(?s:.*?)\*/)|(?<![\w.@$-]){pattern}"
            self.data["constraints"]["plasma"] = re.sub(names, lambda found: found[1] or new, script)

    def port(self, port: int, protocol: str, address: str) -> Data:
        """The [[publish]] table of this port; empty if there is none."""
        tables: list[Data] = self.data.get("publish", [])
        keyed = {
            (each["port"], each.get("protocol", "tcp"), each.get("address", "")): each for each in tables
        }
        return keyed.get((port, protocol, address), {})
