"""The administrator's script as the registry keeps it, and what `luc rules` shows of it."""

from __future__ import annotations

from typing import Any

import msgspec

from lucos.model.actions import Plan
from lucos.model.entities import Constraint
from lucos.model.overload import Overload
from lucos.model.ready import ready
from lucos.model.rules.terms import Bar, Limit, Terms, word_of

WITH_NAMES = " with names of the LUC"
"""Ends the labels of a VE's rules if its script uses names of the administrator's."""
JOINING = "is not yet part of the sets in the rules of the LUC"


def uses_names(rule: Constraint) -> bool:
    return rule.label.endswith(WITH_NAMES)


class HostFacts(msgspec.Struct, frozen=True, omit_defaults=True):
    """What decides in which of `$site.NAME` and `$tag.NAME` a host is."""

    site: str = ""
    tags: tuple[str, ...] = ()


class LucRule(msgspec.Struct, frozen=True, omit_defaults=True):
    """A `bar` or a `limit` for these `hosts`, or for all `outside` them."""

    hosts: tuple[str, ...]
    outside: bool = False
    bar: Bar | None = None
    limit: Limit | None = None

    def __str__(self) -> str:
        return str(self.bar or self.limit)


@ready
class LucRules(msgspec.Struct, frozen=True, omit_defaults=True):
    """The `text` of a script, and the `rules` and `names` that it has with these `hosts`.

    `names`: its variables that VEs may use. Each is a number, a host, or a list of such values.
    `revision`: grows with each change. `by`: the user who applied the script.
    `settled`: the rules of all VEs follow these names. Until then the `joining` hosts take no VM;
    once it is known which VEs are `behind`, only none of those.
    """

    text: str = ""
    file: str = ""
    hosts: dict[str, HostFacts] = {}
    rules: tuple[LucRule, ...] = ()
    names: dict[str, Any] = {}
    revision: int = 0
    by: str = ""
    settled: bool = True
    joining: tuple[str, ...] = ()
    behind: tuple[str, ...] = ()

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
        """The variables that no script has to assign."""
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
    """What a change of the LUC's rules would do.

    `revision`: of the rules in force, as the plan saw them.
    `changes`: whether anything would be done.
    `added`, `removed`: rules. `names`: the variables that get another value, in words.
    `followers`: the VEs whose own rules change, as they use such a variable.
    `notes`: names that mean no host or VE yet.
    `plan`, `overloads`, `disk_mib`: the moves, as in `Proposal`.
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
    """The rules in force. `revision` is 0 if there never were any.

    `names`: all variables that VEs may use. `against`: the VMs that break a rule now, each with the reason.
    `notes`: hosts and VEs that do not keep this revision yet, and names that mean nothing yet.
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
    """The value of a name, as a script would have it. What is long is cut."""
    if not isinstance(value, list):
        return f"{value:g}" if isinstance(value, float) else str(value)
    more = [f"... {len(value) - shown_max} more"] if len(value) > shown_max else []
    return f"{{{', '.join([*(written(each, shown_max) for each in value[:shown_max]), *more])}}}"
