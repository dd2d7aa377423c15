"""The agent as the handler of an owner's request sees it: a cluster that has only the owner's objects.

So lists, tags, patterns, short names and the hints of errors need no filter of their own.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from lucos.access.owners.ledger import accounts_named
from lucos.access.owners.stock import Live
from lucos.actors import Message
from lucos.actors.ports import RegistryReply
from lucos.api.answers import OperationRow
from lucos.control.components import AgentComponents
from lucos.control.journal import no_operation
from lucos.environments.accounts import Account, stem_of
from lucos.environments.messages import Managed, Surveyed
from lucos.environments.name_lookup import ve_of
from lucos.environments.records import checkpoints, ves
from lucos.environments.records.undo_log import UNDO
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.model.vm.data_disk import OF_DISK
from lucos.resources.schedulers.queue import Queued
from lucos.volumes.records import DISKS, VOLUMES

_EVENT_TOPICS = ("ve", "vm", "fleet", "migration", "volume", "vjob", "near")
_VM_ID = re.compile(r"(?<![\w.-])([\w-]+)(\.[\w-]+)+")
T = TypeVar("T")


class View:
    """Stands in for the agent, its runtime and its journal. `names` are those of the `accounts`.

    Only a group member's read has several accounts. A change has one, which is `account`.
    """

    def __init__(self, agent: AgentComponents, accounts: Sequence[Account], live: Live) -> None:
        self._agent, self.accounts, self.account, self.live = agent, accounts, accounts[0], live
        self.names = {name for account in accounts for name in live.names_of(account)}
        self._owners = [account.owner for account in accounts]
        self.runtime = self.journal = self
        self._since, self._read_s = _held_since(accounts), 0.0

    def has_made(self, owner: str, time_s: float) -> bool:
        return any(account.has_made(owner, time_s) for account in self.accounts)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._agent, name)

    def deliver(self, to: str, message: Message, sender: str) -> None:
        self._agent.runtime.deliver(to, message, sender)

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Message:
        match answer := await self._agent.runtime.ask(to, question, timeout_s):
            case Surveyed():
                return self._surveyed(answer)
            case RegistryReply():
                return replace(answer, records=tuple(r for r in answer.records if self._has_record(r.key)))
            case Queued():
                rows = (row for row in answer.vjobs if self.has_made(row.user, row.time_s))
                return replace(answer, vjobs=tuple(map(self.masked, rows)))
            case Managed():
                return self.masked(answer)
            case _:
                return answer

    async def rows(self) -> list[OperationRow]:
        return [
            row
            for row in await self._agent.journal.rows()
            if self.has_made(row.owner or row.caller, row.started_s)
        ]

    async def find(self, name: str, cancel: str = "") -> OperationRow:
        row = await self._agent.journal.find(name)
        if not self.has_made(row.owner or row.caller, row.started_s):
            raise no_operation(name)
        return await self._agent.journal.find(name, cancel) if cancel else row

    async def shows(self, event: Event) -> bool:
        """Whether the event is about something that was the owner's then, and still is."""
        topic, name = event.kind.partition(".")[0], stem_of(event.subject)
        if topic not in _EVENT_TOPICS:
            return False
        if event.time_s > self._read_s:  # ownership can change while a client follows events
            self._read_s = time.time()
            self._since = _held_since(await accounts_named(self._agent, self._owners))
        name += OF_DISK if event.kind == EventKind.VOLUME_TAGGED else ""
        return name in self._since and event.time_s >= self._since[name]

    def masked(self, answer: T) -> T:
        """Redact other owners' VM names, which appear in the messages of the solver and the hosts."""

        def hidden(found: re.Match[str]) -> str:
            of = self.live.ves.get(found[1]) or self.live.jobs.get(found[1])
            foreign = of and of.name not in self.names and any(vm.id == found[0] for vm in of.vms)
            return "another-vm" if foreign else found[0]

        def walk(value: Any) -> Any:
            match value:
                case str():
                    return value if (text := _VM_ID.sub(hidden, value)) == value else text
                case msgspec.Struct():
                    return replace(value, **walk(msgspec.structs.asdict(value)))
                case dict():
                    return {walk(key): walk(each) for key, each in value.items()}
                case _:
                    return type(value)(map(walk, value)) if type(value) in (list, tuple) else value

        result: T = walk(answer)
        return result

    def _has_record(self, key: str) -> bool:
        kind, _, rest = key.partition("/")
        if f"{kind}/" == DISKS.prefix:
            return rest + OF_DISK in self.names
        if f"{kind}/" in (ves.VES.prefix, checkpoints.CHECKPOINTS.prefix, UNDO.prefix, VOLUMES.prefix):
            return stem_of(rest.partition("/")[0]) in self.names
        return True

    def _surveyed(self, survey: Surveyed) -> Surveyed:
        names = self.names - {ve.name for ve in survey.ves if ve.owner not in self._owners}
        snapshots = {
            node: replace(it, vms=tuple(vm for vm in it.vms if vm.instance.spec.ve in names), strangers=())
            for node, it in survey.snapshots.items()
        }
        return replace(
            survey,
            snapshots=snapshots,
            ves=tuple(ve for ve in survey.ves if ve.name in names),
            coming={vm: node for vm, node in survey.coming.items() if ve_of(vm) in names},
            away={vm: place for vm, place in survey.away.items() if ve_of(vm) in names},
        )


def _held_since(accounts: Sequence[Account]) -> dict[str, float]:
    return {name: since_s for account in accounts for name, since_s in account.names.items()}
