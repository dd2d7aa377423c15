"""The alert controller runs on every host. One host, the sender, evaluates and sends alerts.

Alerting works without the registry. Each host saves the receiver list, and gossips its version as a tag. A
host that sees another version reads the registry, so a cluster without receivers needs no polling. The sender
is the first tagged host on the ring. It replicates its ledger to the next hosts, the standbys.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from lucos.actors import address
from lucos.actors.ports import REGISTRY, RegistryGet
from lucos.api.alerts import AlertRow
from lucos.backups.control.health import overview
from lucos.common.clock import unix_s
from lucos.common.errors import LucError, Unreachable
from lucos.control.calls import Handlers, call_each, try_call
from lucos.control.components import AgentComponents
from lucos.control.controller import Controller
from lucos.control.federation.directory import DIRECTORY
from lucos.control.federation.summary import Fault
from lucos.control.power_states import POWER
from lucos.control.roster import NAMES, is_joining
from lucos.environments.messages import ENVIRONMENTS, Survey
from lucos.model.events import EventKind
from lucos.monitoring.alerts.ledger import Entry, Ledger, OwnFaults
from lucos.monitoring.alerts.messages import (
    ALERTER,
    COURIER,
    DELIVERY_S,
    AlertsSent,
    AlertsTold,
    AskAlerts,
    Deliver,
    LedgerShared,
    ReadReceivers,
    SendAlerts,
    ShareLedger,
)
from lucos.monitoring.alerts.receivers import RECEIVERS, Receiver, Receivers
from lucos.monitoring.alerts.rules import Sight
from lucos.monitoring.alerts.webhooks import batch_size
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, SetTags, Watch
from lucos.overlay.ring import Ring
from lucos.registry.client import TIMEOUT_S
from lucos.sites.copies.lag import lags_of
from lucos.sites.divergence import divergences, reported_faults
from lucos.sites.health import lost_together, outages_of
from lucos.sites.liveness import answers as site_answers
from lucos.sites.rollouts.status import rollout_faults
from lucos.sites.shared.store import CopyCache
from lucos.volumes.records import VOLUMES

TAG = "alerts"
STANDBYS = 8
ROUND_S = 15.0
ROUND_PER_OBJECT_S = 0.002
"""Added to the evaluation interval per host and VM, because each costs the sender time."""
READ_RETRY_S, ANSWER_S, SURVEY_S = 5.0, 3.0, 12.0
RETRY_FIRST_S, RETRY_MAX_S = 10.0, 300.0
ROWS_MAX = 50
"""Maximum number of alerts in one message."""


class _Saved(msgspec.Struct, frozen=True):
    """Persistent state. `unshared`: the local ledger may have entries that the sender lacks."""

    version: int = 0
    receivers: tuple[Receiver, ...] = ()
    entries: tuple[Entry, ...] = ()
    unshared: bool = False


class Alerter(Controller):
    """Evaluates and sends alerts, or stands by to do so."""

    name = "alerts"
    period_s = ROUND_S

    def __init__(self, agent: AgentComponents) -> None:
        super().__init__()
        self._agent, self._runtime, self._node = agent, agent.runtime, agent.node
        self._saved = _Saved()
        with suppress(msgspec.MsgspecError):  # the registry and the standbys replace a damaged state
            self._saved = msgspec.json.decode(self._runtime.store.load(ALERTER) or b"", type=_Saved)
        self._version, self._unshared = self._saved.version, self._saved.unshared
        self._receivers = {each.name: each for each in self._saved.receivers}
        self._ledger = Ledger(self._saved.entries)
        self._tags: dict[str, str] = {}  # of the hosts that are present
        self._failing: dict[str, str] = {}
        self._deliveries: dict[str, asyncio.Task[None]] = {}  # by receiver
        self._reading: asyncio.Task[None] | None = None
        self._settings = agent.services[CopyCache]
        self._faults = OwnFaults()
        self._stale = True
        self._watching = self._sends = False

    def start(self) -> None:
        super().start()
        handlers: Handlers = {
            MembersChanged: lambda message, _: self._members_changed(message),
            ReadReceivers: lambda *_: self._read(),
            ShareLedger: self._take_share,
            AskAlerts: lambda request, _: self.status(request),
            SendAlerts: self._send,
        }
        self.listen(self._agent, ALERTER, handlers)
        self._runtime.deliver(MEMBERSHIP, Watch(), ALERTER)

    async def _take_share(self, message: ShareLedger, _sender: str) -> LedgerShared | None:
        if not self._receivers:
            return None
        self._unshared |= message.pass_on
        self._merge(message.entries)
        return LedgerShared(message.call_id, self._saved.entries)

    def _save(self) -> None:
        entries = tuple(self._ledger.entries.values())
        saved = _Saved(self._version, tuple(self._receivers.values()), entries, self._unshared)
        if saved != self._saved:
            self._runtime.store.save(ALERTER, msgspec.json.encode(saved))
            self._saved = saved

    def _merge(self, entries: tuple[Entry, ...]) -> None:
        self._ledger.merge(entries if self._receivers else (), unix_s())
        self._save()

    # --- Receivers --------------------------------------------------------------------------------------

    @property
    def _tag(self) -> str:
        return str(self._version) if self._receivers else ""

    def _members_changed(self, message: MembersChanged) -> None:
        before = self._tags
        self._tags = {member.node: member.tags.get(TAG, "") for member in message.members if member.present}
        if any(tag not in (self._tag, before.get(node)) for node, tag in self._tags.items()):
            self._read()
        if not before:
            self._show_tag()

    def _show_tag(self) -> None:
        if self._tags.get(self._node, self._tag) != self._tag:
            self._tags[self._node] = self._tag
            self._runtime.deliver(MEMBERSHIP, SetTags({TAG: self._tag}), ALERTER)

    def _read(self) -> None:
        self._stale = True
        if self._reading is None or self._reading.done():
            self._reading = self.spawn(self._keep_reading())

    async def _keep_reading(self) -> None:
        while self._stale:
            self._stale = False
            try:
                await self._read_receivers()
            except Unreachable:
                self._stale = True
                await asyncio.sleep(READ_RETRY_S)
            except Exception:
                self._stale = True  # the next step reads again
                raise

    async def _read_receivers(self) -> None:
        found = await RECEIVERS.records(self._agent)
        receivers = RECEIVERS.value(found[0]).all if found else ()
        if any(it.shared for it in receivers) and not await DIRECTORY.record(self._agent):
            # A cluster that was restored from a site's backup stands alone.
            receivers = tuple(replace(it, shared=False, deputy_of="") for it in receivers)
            await RECEIVERS.put(self._agent, "", Receivers(receivers), found[0].version)
        self._version, self._receivers = found[0].version if found else 0, {it.name: it for it in receivers}
        self._failing = {name: why for name, why in self._failing.items() if name in self._receivers}
        if not receivers:
            self._ledger, self._unshared, self._sends = Ledger(), False, False
        self._save()
        self._show_tag()
        if receivers and not self._watching:
            self.wake()

    # --- Rounds -----------------------------------------------------------------------------------------

    def _line(self) -> list[str]:
        """The sender and its standbys in this host's view, which always includes its ring predecessors."""
        ring = Ring([self._node, *(node for node, tag in self._tags.items() if tag)])
        return ring.after(0, STANDBYS + 1)

    async def step(self) -> None:
        self.period_s = ROUND_S
        if self._stale:
            self._read()
        if not (self._receivers and self._watching):
            # Skip the first round, so that this host has discovered its peers and their tags.
            self._watching = bool(self._receivers)
        elif self._line()[0] != self._node:
            await self._stand_by()
        elif sight := await self._poll():
            objects = sum(1 + len(snapshot.vms) for snapshot in sight.survey.snapshots.values())
            self.period_s += objects * ROUND_PER_OBJECT_S
            await self._round(sight)

    async def _stand_by(self) -> None:
        self._sends = False
        self._ledger.reset_pending()
        self._failing.clear()
        if self._unshared:
            entries = self._saved.entries
            question = partial(ShareLedger, entries=entries, pass_on=True)
            if answer := await try_call(self._agent, address(self._line()[0], ALERTER), question, ANSWER_S):
                self._unshared = entries != self._saved.entries
                self._merge(answer.entries)

    async def _poll(self) -> Sight | None:
        survey = await try_call(self._agent, ENVIRONMENTS, Survey, SURVEY_S)
        reply = await try_call(
            self._agent, REGISTRY, partial(RegistryGet, prefix=NAMES.prefix, keys_only=True), TIMEOUT_S
        )
        roster = {NAMES.name(it.key) for it in reply.records} if reply and not reply.error else None
        if survey is None:
            return None
        if roster and roster - survey.snapshots.keys():
            with suppress(Unreachable):
                roster -= {NAMES.name(it.key) for it in await NAMES.records(self._agent) if is_joining(it)}
        try:
            power = await POWER.values(self._agent) if roster else []
        except Unreachable:  # sleeping hosts would seem lost
            roster, power = None, []
        backups = outages = lags = lineages = diverged = reported = None
        sites, together = self._agent.sites, set[str]()
        if roster is not None and not survey.error:
            self._read()
            with suppress(Unreachable):
                backups = await overview(self._agent, survey.ves)
            with suppress(Unreachable):
                found = await outages_of(self._agent)
                outages, together = found, await lost_together(self._agent, found) - {sites.primary}
                lags = await lags_of(self._agent, survey.ves)
            with suppress(LucError):  # a damaged record must not stop other alerts
                lineages = await VOLUMES.values(self._agent)
            with suppress(LucError):
                copy = await self._settings.read()
                diverged = await divergences(self._agent, copy) + await rollout_faults(self._agent, copy)
                reported = await reported_faults(self._agent) if copy else []
        return Sight(
            self._node,
            unix_s(),
            survey,
            roster,
            backups,
            self._failing,
            outages,
            lags,
            power,
            lineages,
            diverged,
            reported,
            sites=sites.others,
            lost_together=together,
        )

    async def faults(self) -> tuple[Fault, ...]:
        """For the summary that other sites get. This site needs no receiver."""
        with suppress(LucError):  # the site must not seem unreachable
            if sight := await self._poll():
                self._faults.judge(sight)
        return self._faults.current

    async def _round(self, sight: Sight) -> None:
        await self._share()
        self._sends = bool(self._receivers) and self._line()[0] == self._node
        if not self._sends:
            return
        before = self._saved.entries
        self._ledger.judge(sight)
        for receiver in (each for each in self._receivers.values() if each.deputy_of):
            self._ledger.withhold(receiver, sight.time_s)
            if not self._ledger.owed(receiver):
                self._failing.pop(receiver.name, None)
        self._unshared = True
        self._save()
        if self._saved.entries != before:
            await self._share()
        self._deliveries = {name: task for name, task in self._deliveries.items() if not task.done()}
        for name in sorted(self._receivers.keys() - self._deliveries.keys()):
            self._deliveries[name] = self.spawn(self._tell(name))

    async def _share(self) -> None:
        question = partial(ShareLedger, entries=self._saved.entries)
        standbys = [node for node in self._line() if node != self._node]
        answers = await call_each(self._agent, standbys, ALERTER, question, ANSWER_S)
        self._merge(tuple(entry for answer in answers.values() for entry in answer.entries))

    # --- Delivery ---------------------------------------------------------------------------------------

    async def _tell(self, name: str) -> None:
        """Send a receiver its due alerts. On failure the standbys try in turn: another site may reach it."""
        failures = 0
        while self._sends and name in self._receivers:
            owed = self._ledger.owed(self._receivers[name])[:ROWS_MAX]
            if not owed or (line := self._line())[0] != self._node:
                break
            node = line[failures % len(line)]
            del owed[batch_size(self._receivers[name], [entry.row() for entry in owed]) :]
            rows = tuple(entry.row() for entry in owed)
            primary = self._receivers[name].deputy_of
            if primary and failures and not rows[0].over_s and await site_answers(self._agent.sites, primary):
                await asyncio.sleep(RETRY_MAX_S)  # it was this site's uplink, and the alert is about to end
                break
            if not (error := await self._deliver_from(node, name, rows)):
                self._failing.pop(name, None)
                self._ledger.mark_sent(name, owed, unix_s())
                self._unshared = True
                self._merge(())
                for row in rows:
                    self._runtime.emit(
                        EventKind.ALERT_SENT, row.subject, f"to {name}: {row.state}: {row.text}", {}
                    )
                await self._share()
                continue
            why = f"from {node}: {error}"
            if name not in self._failing:
                self._runtime.emit(EventKind.ALERT_FAILED, name, f"{why}; hosts keep trying", {})
            self._failing[name], failures = why, failures + 1
            await asyncio.sleep(min(RETRY_FIRST_S * 2.0 ** min(failures // len(line), 8), RETRY_MAX_S))
            await self._share()  # another host may have been the sender meanwhile

    async def _deliver_from(self, node: str, name: str, rows: tuple[AlertRow, ...]) -> str:
        """Deliver alerts through the host `node`. Returns an error text, or ""."""
        if node != self._node:
            question = partial(SendAlerts, receiver=name, rows=rows)
            sent = await try_call(self._agent, address(node, ALERTER), question, DELIVERY_S + 2 * ANSWER_S)
            return sent.error if sent else "that host does not answer"
        if name not in self._receivers:
            return "it does not know this receiver yet"
        order = partial(Deliver, receiver=self._receivers[name], rows=rows)
        sent = await try_call(self._agent, COURIER, order, DELIVERY_S + ANSWER_S)
        return sent.error if sent else "the delivery did not end in time"

    async def _send(self, request: SendAlerts, _sender: str) -> AlertsSent:
        error = await self._deliver_from(self._node, request.receiver, request.rows)
        return AlertsSent(request.call_id, error)

    async def status(self, request: AskAlerts) -> AlertsTold:
        if not self._receivers:
            answer = AlertsTold(0)
        elif (first := self._line()[0]) == self._node:
            answer = AlertsTold(0, first, tuple(self._ledger.rows()), dict(self._failing))
        else:  # cannot loop: each hop goes to an earlier host on the ring
            answer = await try_call(self._agent, address(first, ALERTER), AskAlerts, ANSWER_S) or AlertsTold(
                0
            )
        if request.look and not answer.node and (sight := await self._poll()):
            answer = AlertsTold(0, self._node, tuple(Ledger().glance(sight)))
        return replace(answer, call_id=request.call_id)
