"""Runs a host's steps of a split in the agent, and completes a committed split in the old cell."""

from __future__ import annotations

import asyncio
from functools import partial

from msgspec.structs import replace

from lucos.actors import Message, address
from lucos.actors.ports import RegistryPut, RegistryReply
from lucos.actors.records import Write
from lucos.cluster.disk_service import DiskService
from lucos.cluster.renewal.renewer import Renewer
from lucos.common.clock import unix_s
from lucos.common.errors import Busy, LucError
from lucos.common.plain import listed
from lucos.control.calls import call, try_call
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.queries.trackers import survey_of
from lucos.environments.messages import LookAgain, Surveyed
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.networks.messages import PORTS
from lucos.overlay import MEMBERSHIP
from lucos.overlay.messages import Remove
from lucos.resources.messages import HOST, VOLUME_MANAGER, StepAside
from lucos.sites.admission import introduce
from lucos.sites.split.fates import name_of
from lucos.sites.split.participant import POLL_S, Participant
from lucos.sites.split.plan import Placements
from lucos.sites.split.record import REPORTS, SPLIT, Phase, Report, Split
from lucos.sites.split.services import SplitServices
from lucos.volumes.messages import CheckVolumes

SPLITTER, UNSWITCHED = "splitter", "split.unswitched"
IDLE_S, WAITING_S = 60.0, 5.0
ANSWER_S = 30.0


class SplitChanged(Message, frozen=True):
    """Tells a host to read the record of the split now."""


def placements_in(survey: Surveyed) -> Placements:
    return [
        (vm, host)
        for host, snapshot in survey.snapshots.items()
        for vm in (*(each.spec.id for each in snapshot.instances), *snapshot.incoming, *snapshot.starting)
    ]


class Splitter(Controller):
    """`holds`: the agent stops for the split, and the process continues with `participant` alone."""

    name = "site-split"
    period_s = POLL_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent = agent
        self.participant = Participant(SplitServices(agent.config, agent.tables), self._placements)
        self.holds = False
        self._writes: dict[tuple[str, int], list[str]] = {}

    def start(self) -> None:
        super().start()
        self._agent.runtime.register_port(SPLITTER, lambda _message, _sender: self.wake())
        self._agent.sites.answer(UNSWITCHED, type(None), self._unswitched)

    def refusal(self, request: Message, sender: str) -> RegistryReply | None:
        """The answer to a registry request that must not run. The agent passes every request."""
        if not isinstance(request, Write):
            return None
        keys = [each.key for each in request.also] if isinstance(request, RegistryPut) else []
        keys.append(request.key)
        if not (refusal := self._locked(request.call_id, keys)):
            self._writes[sender, request.call_id] = keys
        return refusal

    def checked(self, sender: str, reply: Message) -> Message:
        """A write that the lock has overtaken is not confirmed: the site's copy may lack the write."""
        if not isinstance(reply, RegistryReply):
            return reply
        return self._locked(reply.call_id, self._writes.pop((sender, reply.call_id), [])) or reply

    def _locked(self, call_id: int, keys: list[str]) -> RegistryReply | None:
        locked = self.participant.locked
        if locked and (names := locked & {name_of(self._agent.tables, key) for key in keys}):
            return RegistryReply(call_id, False, error=f"{min(names)} is moving to an autonomous site")
        return None

    def _placements(self) -> Placements:
        survey = asyncio.run_coroutine_threadsafe(survey_of(self._agent), self._agent.runtime.loop)
        return placements_in(survey.result(ANSWER_S))

    async def step(self) -> None:
        agent = self._agent
        split = await SPLIT.get(agent)
        if split is None or self.holds or agent.node not in split.hosts:
            self.period_s = IDLE_S
            return
        other_side = split.hosts - split.side_of(agent.node).keys()
        agent.services[DiskService].avoided = set() if split.phase.ended else other_side
        if split.phase.ended and await REPORTS.get(agent, agent.node) == Report(split.id, split.phase):
            self.period_s = IDLE_S
            return
        self.period_s = 2 * POLL_S
        if split.phase is Phase.COMMITTED:
            await self._try_to_finish(split)
            return
        await asyncio.to_thread(self.participant.step)
        for host, name, volume in self.participant.uploads:
            agent.runtime.deliver(
                address(host, VOLUME_MANAGER), CheckVolumes(0, (name,), (volume,)), SPLITTER
            )
        if self.participant.waits:  # each try reads all records
            self.period_s = WAITING_S
        if self.participant.copying and split.phase not in (Phase.LOCK, Phase.HOLD):
            self.wake()
        if self.participant.must_hold:
            await self._take_long_lease(split)

    async def _take_long_lease(self, split: Split) -> None:
        """Only a restart ends the long lease, so the agent also stops if the split aborts here."""
        agent = self._agent
        lease = await call(agent, HOST, StepAside, ANSWER_S)
        if lease.error:
            after = split.aborted(f"{agent.node} got no long lease: {lease.error}")
            await SPLIT.update(agent, "", lambda now: after if now == split else now)
        self.holds = True
        agent.stop_soon()

    async def _unswitched(self, _peer: str, _request: None) -> list[str]:
        return [host for host, progress in (await self._agent.roster.progress()).items() if progress is None]

    async def _try_to_finish(self, split: Split) -> None:
        agent = self._agent
        hosts = await agent.roster.hosts()
        servers = (
            host for host in (split.leader, *split.staying) if host in hosts and not hosts[host].witness
        )
        if next(servers, "") != agent.node:
            return
        try:
            await self._finish(split)
        except LucError as error:
            report = Report(split.id, Phase.VERIFY, error.message)
            await REPORTS.update(agent, agent.node, lambda _: report)

    async def _finish(self, split: Split) -> None:
        """The site's hosts need the old keys to learn of the commit, so the rotation comes last."""
        agent, sites = self._agent, self._agent.sites
        assert split.entry
        await sites.refresh()
        if split.number not in sites.directory.removed:
            await sites.add(split.entry)
            if late := await sites.call(split.site, UNSWITCHED, None, list[str]):
                raise Busy(f"not yet in the registry of {split.site}: {listed(late, 5)}")
            await introduce(sites, split.entry)
        await asyncio.to_thread(self.participant.drop_moved_records, split)
        for host in split.moving:
            # If this fails, gossip forgets the host within an hour.
            await try_call(agent, MEMBERSHIP, partial(Remove, node=host), ANSWER_S)
            await asyncio.to_thread(agent.services[DiskService].forget_host, host)
            await agent.roster.remove(
                host, agent.node, at_s := unix_s(), agent.services[Renewer].notice(host, at_s)
            )
            text = f"now belongs to the autonomous site {split.site}"
            agent.events.record(Event(at_s, agent.node, EventKind.NODE_REMOVED, host, text))
        await SPLIT.update(agent, "", lambda now: replace(split, phase=Phase.DONE) if now == split else now)
        agent.services[Renewer].hurry()
        for host in agent.present():
            agent.runtime.deliver(address(host, PORTS), LookAgain(), SPLITTER)
