"""The administrator's script as the registry keeps it, and what `luc rules` shows of it."""

from __future__ import annotations

from typing import Any

import msgspec

from lucos.model.actions import Plan
from lucos.model.entities import Constraint
from lucos.model.overload import Overload
from lucos.model.ready import ready
from lucos.model.rules.terms import Bar, Limit, Terms, word_of

WITH_NAMES = " with the cluster's names"
"""Suffix of the labels of a VE's rules, if the VE's script uses variables of the administrator's script."""
JOINING = "is not yet part of the sets in the cluster rules"


def uses_names(rule: Constraint) -> bool:
    return rule.label.endswith(WITH_NAMES)


class HostFacts(msgspec.Struct, frozen=True, omit_defaults=True):
    """The host attributes that determine membership in the sets `$site.NAME` and `$tag.NAME`."""

    site: str = ""
    tags: tuple[str, ...] = ()


class ClusterRule(msgspec.Struct, frozen=True, omit_defaults=True):
    """A cluster rule: a `bar` or a `limit` for `hosts`, or with `outside` for all other hosts."""

    hosts: tuple[str, ...]
    outside: bool = False
    bar: Bar | None = None
    limit: Limit | None = None

    def __str__(self) -> str:
        return str(self.bar or self.limit)


@ready
class ClusterRules(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `text` of the administrator's script, and the `rules` and `names` it compiles to for these `hosts`.

    `names`: the variables that VEs may use. Each is a number, a host, or a list of such values.
    `revision`: grows with each change. `by`: the user who applied the script.
    `settled`: the rules of all VEs use the current `names`. Until then the `joining` hosts accept no VM. Once
    the outdated VEs are listed in `behind`, these hosts refuse only the VMs of those VEs.
    `shared`: other autonomous sites have the same script, so sets of hosts may be empty here.
    """

    text: str = ""
    file: str = ""
    hosts: dict[str, HostFacts] = {}
    rules: tuple[ClusterRule, ...] = ()
    names: dict[str, Any] = {}
    revision: int = 0
    by: str = ""
    settled: bool = True
    joining: tuple[str, ...] = ()
    behind: tuple[str, ...] = ()
    shared: bool = False

    def knows(self, host: str, site: str) -> bool:
        return host in self.hosts and self.hosts[host].site == site

    def terms_of(self, host: str, site: str) -> Terms:
        mine = [rule for rule in self.rules if (host in rule.hosts) != rule.outside]
        return Terms(
            self.revision,
            bool(self.rules),
            tuple(rule.bar for rule in mine if rule.bar),
            tuple(rule.limit for rule in mine if rule.limit),
            "" if self.knows(host, site) and host not in self.joining else JOINING,
            closed_to=self.behind if self.knows(host, site) and host in self.joining else (),
            tags=self.hosts.get(host, HostFacts()).tags,
        )

    def host_sets(self) -> dict[str, list[str]]:
        """The predefined variables: `$ALL_NODES`, `$site.NAME` and `$tag.NAME`."""
        sets = {"$ALL_NODES": [*self.hosts]}
        for host, facts in self.hosts.items():
            names = [f"$site.{word_of(facts.site)}"] if facts.site else []
            for name in dict.fromkeys([*names, *(f"$tag.{word_of(tag)}" for tag in facts.tags)]):
                sets.setdefault(name, []).append(host)
        return sets


class RulesChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """Another script (`text`, from `file`), or tags to `add` to and `remove` from a `host`."""

    text: str | None = None
    file: str = ""
    host: str = ""
    add: tuple[str, ...] = ()
    remove: tuple[str, ...] = ()


class RulesProposal(msgspec.Struct, frozen=True):
    """The effects that a change of the cluster rules would have.

    `revision`: the revision of the rules on which the plan is based.
    `changes`: whether anything would be done.
    `added`, `removed`: rules. `names`: descriptions of the variables whose value changes.
    `followers`: the VEs whose own rules change, as they use such a variable.
    `notes`: names that match no host or VE yet.
    `plan`, `overloads`, `disk_mib`: the migrations, as in `Proposal`.
    """

    revision: int
    changes: bool
    plan: Plan
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    followers: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    overloads: tuple[Overload, ...] = ()
    disk_mib: dict[str, int] = {}


class RulesReport(msgspec.Struct, frozen=True):
    """The current cluster rules. `revision` is 0 if none were ever set.

    `names`: all variables that VEs may use. `against`: the VMs that break a rule now, each with the reason.
    `notes`: hosts and VEs that do not enforce this revision yet, and names that match nothing yet.
    """

    revision: int
    file: str = ""
    by: str = ""
    text: str = ""
    rules: tuple[str, ...] = ()
    names: dict[str, Any] = {}
    against: dict[str, str] = {}
    notes: tuple[str, ...] = ()


def written(value: Any, shown_max: int = 8) -> str:
    """Format a variable's value in Plasma syntax. Long lists are truncated."""
    if not isinstance(value, list):
        return f"{value:g}" if isinstance(value, float) else str(value)
    more = [f"... {len(value) - shown_max} more"] if len(value) > shown_max else []
    return f"{{{', '.join([*(written(each, shown_max) for each in value[:shown_max]), *more])}}}"
