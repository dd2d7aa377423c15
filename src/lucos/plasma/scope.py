"""Resolves the names in a script: variables, its own VMs, and outside VMs and hosts."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from lucos.common.plain import listed
from lucos.plasma.values import Group, Name, Value, WorkLimit, group_of


class Scope:
    """Names of one script. `space` is its VE or namespace: the full name of its own `web1` is `space.web1`.

    `vms` are the script's own VMs by short name, and `known_vms` are external VMs. `known_nodes` are the
    valid hosts; None accepts any name. `hidden` maps inaccessible variables to the reason. `given` are the
    variables of the cluster rules, as in `ClusterRules.names`. `used` is the subset that the script has read.
    """

    no_host = ""
    """If set, this name stands for an empty set of hosts in a rule. Otherwise such a set is an error."""

    def __init__(
        self,
        space: str,
        *,
        own: Iterable[str] = (),
        known_vms: Collection[str] = (),
        known_nodes: Collection[str] | None = None,
        where: str = "",
        given: Mapping[str, Any] | None = None,
    ) -> None:
        self.given = given or {}
        self.given_hosts = {host.lower(): host for host in hosts_in([*self.given.values()])}
        self.used: dict[str, Value] = {}
        self.space = space
        self.where = where
        self.vms: dict[str, str] = {}
        self._any_case: dict[str, str] = {}
        self.known_vms = tuple(sorted(known_vms))
        # Maps each VM name that is valid here to the full name.
        self.vm_ids = {vm: vm for vm in self.known_vms}
        self.declared_nodes: dict[str, None] = {}
        self.known_nodes = None if known_nodes is None else dict.fromkeys(known_nodes)
        self.variables: dict[str, Value | None] = {}
        self._everyone: dict[str, Value] = {}
        self.hidden: dict[str, str] = {}
        self.builtin = {
            "$me": "every VM of this script",
            "$ALL_VMS": "every VM",
            **({} if known_nodes is None else {"$ALL_NODES": "every node"}),
        }
        self.own(own)

    def own(self, names: Iterable[str]) -> None:
        """Add VMs to the script's own."""
        ids = {name: f"{self.space}.{name}" if self.space else name for name in names}
        self.vms |= ids
        self._any_case |= {name.lower(): name for name in ids}
        self.vm_ids |= ids
        for stale in ("$me", "$ALL_VMS"):
            self._everyone.pop(stale, None)

    def value(self, variable: str) -> Value | None:
        """A variable's value; None if its assignment was invalid. Raises KeyError if it is undefined."""
        if variable not in self.builtin:
            return self.variables[variable] if variable in self.variables else self.given_value(variable)
        if variable not in self._everyone:
            names: Iterable[str] = {
                "$me": [*self.vms],
                "$ALL_VMS": [*self.vms, *self.known_vms],
                "$ALL_NODES": [*(self.known_nodes or ()), *self.declared_nodes],
            }[variable]
            is_node = variable == "$ALL_NODES"
            self._everyone[variable] = Group({name: Name(name, is_node=is_node) for name in names})
        return self._everyone[variable]

    def given_value(self, variable: str) -> Value:
        """The value of a predefined variable, which is marked as used. Raises KeyError."""
        name = variable.lower() if "." in variable else variable
        if name not in self.used:
            self.used[name] = _value_of(self.given[name])
        return self.used[name]

    def why_not_given(self, variable: str) -> str:
        """A hint to append to the error for an undefined variable, such as a site or a tag."""
        kind, _, word = variable.lower().partition(".")
        if word and self.known_vms and self.given:  # a cluster from a file
            return f"; there are {listed(sorted(self.given), 20)}"
        if kind == "$tag" and word:
            return "; no host has that tag: luc host tag HOST TAG gives one"
        if kind == "$site" and word and self.given:
            return "; no host is at that site: luc host ls shows the sites"
        if kind == "$site" and word:
            return "; only a running cluster knows its sites"
        return ""

    def host(self, text: str) -> str:
        """Normalise the letter case of a host name that appears in the predefined sets."""
        return self.given_hosts.get(text.lower(), text)

    def name(self, text: str, start: int, end: int, is_node: bool = False) -> Name:
        """A name as written; an own VM, in any letter case or by its full name, gets its short one."""
        if not is_node and text not in self.vm_ids and not (self.known_nodes and self.is_node(text)):
            short = text.lower().removeprefix(f"{self.space.lower()}.")
            text = self._any_case.get(text.lower()) or self._any_case.get(short, text)
        return Name(text if text in self.vm_ids and not is_node else self.host(text), start, end, is_node)

    def is_node(self, text: str) -> bool:
        """Whether a host of this name is known, or none are known and any may be."""
        return self.known_nodes is None or text in self.known_nodes or text in self.declared_nodes


def hosts_in(value: Any) -> Iterator[str]:
    """The hosts in the value of a given name."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for each in value:
            yield from hosts_in(each)


def _value_of(plain: Any) -> Value:
    if isinstance(plain, list):
        return group_of(map(_value_of, plain), WorkLimit())
    return Name(plain, is_node=True) if isinstance(plain, str) else plain
