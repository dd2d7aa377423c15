"""The text of a VE file, editable VM by VM."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
from ipaddress import IPv4Address
from itertools import groupby
from typing import Any

from lucos.common.toml_editor import Data, TomlEditor
from lucos.common.units import SIZE_SUFFIXES, size_mib, without_unit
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
    """Set the keys. None removes a key."""
    for key, value in keys.items():
        if key.endswith(SIZE_SUFFIXES) and size_mib(table.get(without_unit(key))) is not None:
            del table[without_unit(key)]
        if value is None:
            table.pop(key, None)
        elif table.get(key) != value:
            table[key] = value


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
        gone = {*map(id, tables)}
        put(self.data, {array: [each for each in self.data.get(array, ()) if id(each) not in gone] or None})

    def target(self, vms: Sequence[str]) -> str:
        """How [[publish]] names these VMs."""
        members: dict[str, set[str]] = {}
        for group in self.data["vm"]:
            members.setdefault(group["name"], set()).update(names_in(group))
        return next((name for name, names in members.items() if names == {*vms}), ",".join(vms))

    def rename_vm(self, old: str, new: str) -> None:
        ports = self.parsed().published
        (table,) = self.tables_of([old])
        put(table, {"name": new, "count": None, "first": None})
        for disk in self.data.get("disk", ()):
            disk["vm"] = new if disk["vm"] == old else disk["vm"]
        for entry in ports:
            if old in (vms := [*map(short, entry.vms)]):
                port = self.port(entry.port, entry.protocol, entry.address)
                _, colon, at = port["to"].partition(":")
                port["to"] = self.target([new if vm == old else vm for vm in vms]) + colon + at
        if script := self.data.get("constraints", {}).get("plasma"):
            word = rf"(?<![\w.@$-]){re.escape(old)}(?![\w.(\[-])"
            self.data["constraints"]["plasma"] = re.sub(word, new, script)

    def port(self, port: int, protocol: str, address: str) -> Data:
        """The [[publish]] table of this port; empty if there is none."""
        tables: list[Data] = self.data.get("publish", [])
        keyed = {
            (each["port"], each.get("protocol", "tcp"), each.get("address", "")): each for each in tables
        }
        return keyed.get((port, protocol, address), {})
