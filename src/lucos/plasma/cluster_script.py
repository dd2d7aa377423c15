"""Compiles the administrator's script into rules that each host enforces locally, and variables for VEs.

The script may refer to VEs that do not exist yet. So its VM sets hold one atom for each named VE, and one for
all other VEs.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.model import Constraint
from lucos.model.rules.script import ClusterRule, ClusterRules, written
from lucos.model.rules.terms import Bar, Limit, word_of
from lucos.model.signature import Signature
from lucos.plasma.compiler import Compiled, Compiler, Language
from lucos.plasma.errors import PlasmaErrors, Source
from lucos.plasma.scope import Scope
from lucos.plasma.syntax import parse
from lucos.plasma.values import Group, Name, Text, Value, VmsOf, WorkLimit, as_group

TEXT_BYTES_MAX = 128 * 1024
# A host that joins compiles the script in its agent's loop.
WORK_MAX = 500_000
RESOURCES = ("cpu_pct", "memory_mib")
_OTHERS = "$ALL_VMS"
_NO_HOST = "no host of this site"
_VE = re.compile(r"\$(?:ve\.)?(\w+)")
_KINDS = "the cluster's script takes ban, fence, drain, headroom and resourceCapacity"


class ClusterScript(NamedTuple):
    """A compiled cluster script, with the VEs (in `word_of` form) and the hosts that it names."""

    rules: ClusterRules
    ves: tuple[str, ...]
    hosts: tuple[str, ...]


class _ClusterScope(Scope):
    """The scope of the cluster script, in which an unassigned variable stands for a VE's VMs."""

    def __init__(self, rules: ClusterRules, ves: dict[str, None]) -> None:
        super().__init__("", where=" here: $shop stands for the VMs of the VE shop", given=rules.host_sets())
        self.builtin = {_OTHERS: "every VM", "$ALL_NODES": "every node"}
        self.ves = ves
        self.no_host = _NO_HOST if rules.shared else ""
        self.empty_sets: dict[str, None] = {}

    def value(self, variable: str) -> Value | None:
        if variable == _OTHERS:
            return self._vms_of([_OTHERS, *(f"${ve}" for ve in self.ves)])
        if variable in self.variables:
            return self.variables[variable]
        if variable not in self.given and variable != "$me" and (named := _VE.fullmatch(variable)):
            self.ves[ve := word_of(named[1])] = None
            return self._vms_of([f"${ve}"])
        name = variable.lower()
        if self.no_host and name not in self.given and name.startswith(("$site.", "$tag.")):
            self.empty_sets[name] = None
            return Group({})
        return self.given_value(variable)

    def _vms_of(self, keys: list[str]) -> Group:
        self.vm_ids.update(zip(keys, keys, strict=True))
        return Group({key: VmsOf(key) for key in keys})

    def host(self, text: str) -> str:
        return self.given_hosts.get(text.lower(), text.lower())


def compile_cluster_script(rules: ClusterRules, signatures: Mapping[str, Signature]) -> ClusterScript:
    """Compile `rules.text` for `rules.hosts`. Raises `InputError`, which names the line."""
    if len(rules.text.encode()) > TEXT_BYTES_MAX:
        hint = "ranges such as node[1..900], and tags, name many hosts"
        raise InputError(f"the script has more than {TEXT_BYTES_MAX >> 10} KiB", file=rules.file, hint=hint)
    source = Source(rules.text, rules.file or "rules")
    scope, made = _run(source, rules, signatures)
    if made.problems:
        raise PlasmaErrors([(source, made.problems)])
    names = {}
    for name, value in scope.variables.items():
        assert value is not None
        atoms = [*as_group(value).atoms()]
        ves = [atom.text for atom in atoms if isinstance(atom, VmsOf)]
        if ves and len(ves) < len(atoms):
            hint = f"no line assigns {ves[-1]} before its use, so it means the VMs of a VE"
            raise InputError(f"{name} mixes hosts and VMs", file=source.file, hint=hint)
        if not ves:
            names[name] = _plain(value)
    found = tuple(_rule(constraint, scope.ves) for constraint in made.constraints)
    hosts = dict.fromkeys(host for rule in found for host in rule.hosts if host != _NO_HOST)
    hosts |= scope.empty_sets
    for name in names:
        atoms = [*as_group(scope.variables[name] or 0).atoms()]
        hosts |= dict.fromkeys(atom.text for atom in atoms if isinstance(atom, Name))
    return ClusterScript(replace(rules, rules=found, names=names), tuple(scope.ves), tuple(hosts))


def _run(
    source: Source, rules: ClusterRules, signatures: Mapping[str, Signature]
) -> tuple[_ClusterScope, Compiled]:
    """Rerun the script until it names no new VE, so that `$ALL_VMS` is complete from the first line."""
    script, budget, ves = parse(source.text), WorkLimit(WORK_MAX), dict[str, None]()
    while True:
        known, scope = len(ves), _ClusterScope(rules, ves)
        made = Compiler(source, scope, Language(signatures, RESOURCES), budget).run(script)
        if len(ves) == known:
            return scope, made


def _plain(value: Value) -> Any:
    if isinstance(value, Group):
        return [_plain(each) for each in value.items.values()]
    return value.text if isinstance(value, Name | Text) else value


def _rule(rule: Constraint, named_ves: Mapping[str, None]) -> ClusterRule:
    place, hosts = rule.label, written([*rule.nodes])
    if rule.weight:
        raise InputError(
            f"{place}: rules of the cluster cannot be soft", hint="take ~ out, or write it in a VE file"
        )
    if rule.kind in ("ban", "fence", "drain"):
        but = _OTHERS in rule.vms or not rule.vms
        ves = tuple(ve for ve in named_ves if rule.vms and (f"${ve}" in rule.vms) != but)
        names = [f"$ve.{ve}" if ve[0].isdigit() else f"${ve}" for ve in ves]
        vms = " - ".join([_OTHERS, *names]) if but else " + ".join(names)
        text = f"{rule.kind}({vms}, {hosts})" if rule.vms else f"drain({hosts})"
        return ClusterRule(rule.nodes, rule.kind == "fence", Bar(text, place, ves, but))
    text = f"{rule.kind}({hosts}, {rule.resource}, {rule.amount:g})"
    if rule.kind == "headroom":
        if rule.amount >= 1:
            raise InputError(f"{place}: headroom takes a share below 1", hint="0.1 keeps a tenth free")
        return ClusterRule(rule.nodes, limit=Limit(text, place, rule.resource, free=rule.amount))
    if rule.kind == "resourceCapacity":
        if len(rule.nodes) > 1:
            hint = f"limit each: for $h in HOSTS {{ resourceCapacity($h, {rule.resource}, AMOUNT); }}"
            raise InputError(
                f"{place}: no host can keep a sum over several hosts at every instant", hint=hint
            )
        if not rule.amount:
            raise InputError(
                f"{place}: resourceCapacity takes an amount above 0", hint="drain empties a host"
            )
        return ClusterRule(rule.nodes, limit=Limit(text, place, rule.resource, most=rule.amount))
    raise InputError(
        f"{place}: {rule.kind} is no rule for the whole cluster", hint=f"{_KINDS}; VE files take the others"
    )
