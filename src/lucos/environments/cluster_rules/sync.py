"""Reads the cluster rules from the registry, and sends the host actor the restrictions for this host.

The restrictions are saved locally, so they survive an agent restart while the registry is unreachable.
"""

from __future__ import annotations

from functools import partial
from math import inf

import msgspec

from lucos.actors import Actor, Calls, Message, Reminder, World, perform
from lucos.actors.ports import REGISTRY, RegistryGet
from lucos.common.errors import RegistryFailed
from lucos.environments.cluster_rules.messages import CatchUp, FollowRules
from lucos.environments.cluster_rules.record import CLUSTER_RULES
from lucos.environments.context import ACTION_TIMEOUT_S
from lucos.model.events import EventKind
from lucos.model.rules.script import ClusterRules
from lucos.model.rules.terms import NO_TERMS, Terms
from lucos.registry.client import TIMEOUT_S
from lucos.registry.encoding import failure, record_of
from lucos.resources.host.terms import READ_S
from lucos.resources.messages import ENVIRONMENTS, HOST, NewTerms, ReadRules, RulesRead, TellTerms

FIRST_POLL_S, POLL_S = 2.0, 20.0
# Range of the random delay before a host takes over an unfinished change, whose host may have failed.
TAKE_OVER_S = (60.0, 300.0)


class _Poll(Reminder, frozen=True):
    pass


class RulesWatcher(Actor):
    def __init__(self, world: World, site: str) -> None:
        super().__init__(world)
        self._site = site
        self._calls = Calls(world)
        saved = world.load()
        self._terms = msgspec.json.decode(saved, type=Terms) if saved else None
        self._version: int | None = None  # of the record that was read last; 0 for none
        self._taken = 0  # the number of that reading
        self._follow_s = inf
        self._following = False
        self._reported = ""
        self._settled = 0  # the latest revision that all VEs follow
        self._caught_up = 0  # the one by which this host's VMs were checked
        world.after(0.0, _Poll())

    def receive(self, message: Message, sender: str) -> None:
        if self._calls.settle(message):
            return
        match message:
            case TellTerms() if self._terms is not None:
                self.world.send(HOST, NewTerms(self._terms))
            case ReadRules(call_id=call_id):
                perform(self._answer(call_id, sender))
            case _Poll():
                self.world.after(FIRST_POLL_S if self._terms is None else POLL_S, message)
                perform(self._poll())
            case _:
                pass

    async def _answer(self, call_id: int, sender: str) -> None:
        self.world.send(sender, RulesRead(call_id, await self._read(READ_S)))
        await self._follow()

    async def _poll(self) -> None:
        settled = self._settled  # of an earlier reading: an agent that starts must first find its VMs
        await self._read(TIMEOUT_S)
        await self._follow()
        if settled != self._caught_up and not self._following:
            self._following = True
            answer = await self._calls.reply(ENVIRONMENTS, CatchUp, ACTION_TIMEOUT_S)
            self._following = False
            if answer and not answer.error:
                self._caught_up = settled
            self._tell(answer.error if answer else "")

    async def _read(self, timeout_s: float) -> str:
        """Read the rules if they have changed. Returns the registry's error, or ""."""
        if self._version is not None:
            question = partial(RegistryGet, prefix=CLUSTER_RULES.prefix, keys_only=True)
            reply = await self._calls.reply(REGISTRY, question, timeout_s)
            if why := failure(reply):
                self._version = None  # `luc cluster recover` starts the count of versions again
                return why
            if self._version == (record.version if (record := record_of(reply, CLUSTER_RULES.prefix)) else 0):
                return ""
        number = self._calls.number()
        reply = await self._calls.reply(
            REGISTRY, partial(RegistryGet, prefix=CLUSTER_RULES.prefix), timeout_s
        )
        if why := failure(reply):
            return why
        record = record_of(reply, CLUSTER_RULES.prefix)
        try:
            rules = CLUSTER_RULES.value(record) if record else None
        except RegistryFailed as error:
            return error.message
        if number > self._taken:
            self._taken, self._version = number, record.version if record else 0
            self._take(rules)
        return ""

    def _take(self, rules: ClusterRules | None) -> None:
        terms = rules.terms_of(self.world.node, self._site) if rules else NO_TERMS
        if rules and rules.settled:
            self._settled = rules.revision
        if terms.closed:
            self._follow_s = self.world.now_s()
        elif rules and not rules.settled:
            self._follow_s = self.world.now_s() + self.world.random.uniform(*TAKE_OVER_S)
        else:
            self._follow_s = inf
        if terms != self._terms:
            self._terms = terms
            self.world.save(msgspec.json.encode(terms))
            self.world.send(HOST, NewTerms(terms))

    async def _follow(self) -> None:
        if self._following or self.world.now_s() < self._follow_s:
            return
        self._following = True
        answer = await self._calls.reply(
            ENVIRONMENTS, partial(FollowRules, site=self._site), ACTION_TIMEOUT_S
        )
        self._following = False
        if self._terms and not self._terms.closed:
            self._follow_s = self.world.now_s() + self.world.random.uniform(*TAKE_OVER_S)
        self._tell(answer.error if answer else "")
        await self._read(TIMEOUT_S)

    def _tell(self, why: str) -> None:
        if why and why != self._reported:
            self.world.emit(EventKind.RULES_UNFINISHED, self.world.node, why)
        self._reported = why
