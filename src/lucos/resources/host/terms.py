"""Enforces the host's terms: the part of the cluster rules that applies to this host."""

from __future__ import annotations

from collections.abc import Callable

from lucos.actors import Calls, Reminder, World
from lucos.model.rules.terms import NO_TERMS, Terms
from lucos.resources.host.inventory import Inventory
from lucos.resources.messages import RULES, NewTerms, ReadRules, RulesRead, TellTerms

READ_S = 1.0
"""Registry timeout of the rules watcher. A migration's source waits only 3 s for this host."""
GRACE_S = 30.0
"""Grace period after a rule change, in which schedulers leave banned VMs to the administrator's plan."""


class GraceOver(Reminder, frozen=True):
    terms: Terms


class HostTerms:
    """Applies the cluster rules to this host's inventory. Inactive without a rules watcher (`kept`)."""

    def __init__(self, world: World, calls: Calls, inventory: Inventory, *, kept: bool) -> None:
        self._world = world
        self._calls = calls
        self._inventory = inventory
        self._kept = kept
        self._terms: Terms | None = None
        if kept:
            inventory.keep(NO_TERMS)
            world.send(RULES, TellTerms())

    def take(self, message: NewTerms | GraceOver) -> None:
        terms, before = message.terms, self._terms
        if isinstance(message, GraceOver):
            self._inventory.evicts |= before is not None and terms.bars == before.bars
            return
        self._terms = terms
        self._inventory.keep(terms)
        if before is None or terms.bars != before.bars:
            self._inventory.evicts = False
            if terms.bars:
                self._world.after(GRACE_S, GraceOver(terms))

    def confirm(self, objection: Callable[[], str], then: Callable[[str], None]) -> None:
        """Reread the rules before a VM arrives, in case a change was missed. `then` gets a refusal, or ""."""
        if not self._kept:
            then("")
            return
        before = self._terms or NO_TERMS

        def read(answer: RulesRead | None) -> None:
            if self._terms is None:
                why = answer.error if answer else "registry: no answer"
                then(f"{self._world.node} has never read the rules of the cluster: {why}")
            else:
                then("" if self._terms == before else objection())

        self._calls.ask(RULES, ReadRules, 1.5 * READ_S, read)
