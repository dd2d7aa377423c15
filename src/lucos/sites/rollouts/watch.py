"""A site's view of the other sites of a rollout. The calls that it makes do not grow with their number."""

from __future__ import annotations

from math import inf

from lucos.api.rollouts import SiteState
from lucos.common.clock import now_s
from lucos.control.components import AgentComponents
from lucos.sites.rollouts.evidence import evidence_of, halt_of, in_force
from lucos.sites.rollouts.peers import Answer, ask_all, some_of
from lucos.sites.rollouts.records import Evidence, Rollout
from lucos.sites.rollouts.waves import UNCONFIRMED, Turn, closed_gate, listeners, turn_of

POLL_S, POLL_MAX_S, RETRY_S = 5.0, 300.0, 20.0
SILENT_S = 60.0
"""How long a silent site keeps its place in a wave. A router reconnects in less."""
ROLLBACK_S = 600.0
CONFIRMED_S = POLL_MAX_S + 60.0
ASKED, WITNESSES = 3, 2


class Watch:
    """For one version of a rollout. Set `queue` before each use."""

    def __init__(self, agent: AgentComponents, rollout: Rollout) -> None:
        self._agent, self._me, self.rollout = agent, agent.sites.name, rollout
        self.queue: list[str] = []
        self._is_ready = False
        self._states: dict[str, SiteState] = {}
        self._successes: set[str] = set()
        self._unready: set[str] = set()
        self._silent_s: dict[str, float] = {}
        self._confirmed_s = self._poll_s = self._tell_s = -inf
        self._polled = self._told = self._standing(Evidence(rollout.attempt))

    @property
    def holders(self) -> list[str]:
        """The sites that keep the file and the evidence."""
        return sorted({*self.queue, self._agent.sites.primary})

    def turn(self, evidence: Evidence) -> Turn:
        if why := halt_of(evidence):
            return Turn(why)
        if self.rollout.undone:
            return Turn()
        turn = self._turn_in_queue(evidence, self._states)
        if (turn.is_stuck or not turn.wait) and now_s() > self._confirmed_s + CONFIRMED_S:
            return Turn(UNCONFIRMED)
        return turn

    def is_poll_due(self, evidence: Evidence) -> bool:
        is_due = now_s() >= self._poll_s or self._standing(evidence) != self._polled
        return is_due and not (halt_of(evidence) or self.rollout.undone)

    async def poll(self) -> None:
        """Ask the sites that decide this site's turn. The further back it is, the longer the next pause."""
        states: dict[str, SiteState] = {}
        evidence, is_connected = await evidence_of(self._agent, self.rollout), True
        while is_connected and (turn := self._turn_in_queue(evidence, states)).ask:
            answers = await ask_all(self._agent, self.rollout, turn.ask)
            states |= {site: self._state_of(site, answer, evidence) for site, answer in answers.items()}
            is_connected = any(isinstance(it, Answer) for it in answers.values()) or await self._confirm()
            evidence = await evidence_of(self._agent, self.rollout)
        is_next = self._is_ready and (turn.is_stuck or not turn.wait)
        is_connected = is_connected and (not is_next or await self._confirm())
        self._states, self._polled = states if is_connected else {}, self._standing(evidence)
        self._confirmed_s = now_s() if is_next and is_connected else -inf
        if not is_connected:
            self._silent_s.clear()
            pause_s = RETRY_S
        elif turn.wait:
            distance = len(self._ahead) - (self._polled[0] or 0)
            pause_s = POLL_S * (1 + distance + len(states) // 2)
        else:
            pause_s = POLL_MAX_S
        self._poll_s = now_s() + min(pause_s, POLL_MAX_S)
        if is_connected and turn.wait:  # the sites just ahead may have missed the same news, in the same cut
            await ask_all(self._agent, self.rollout, some_of(self._ahead, WITNESSES))

    def set_ready(self, is_ready: bool) -> None:
        """A confirmation from the time when the site could not start yet does not count."""
        if is_ready and not self._is_ready:
            self._poll_s = -inf
        if not is_ready:
            self._confirmed_s = -inf
        self._is_ready = is_ready

    def has_news(self, evidence: Evidence) -> bool:
        return self._standing(evidence) != self._told and now_s() >= self._tell_s

    async def tell(self, evidence: Evidence) -> None:
        others = [site for site in self.holders if site != self._me]
        for sites in (listeners(sorted([*others, self._me]), self._me), some_of(others, ASKED)):
            answers = await ask_all(self._agent, self.rollout, sites, evidence)
            if not others or any(isinstance(it, Answer) for it in answers.values()):
                self._told = self._standing(evidence)
                return
        self._tell_s = now_s() + RETRY_S

    @property
    def _ahead(self) -> list[str]:
        return self.queue[: self.queue.index(self._me)] if self._me in self.queue else self.queue

    def _standing(self, evidence: Evidence) -> tuple[int | None, bool, bool]:
        gate = closed_gate(self.rollout.waves, len(evidence.successes))
        return gate, bool(evidence.failures), bool(evidence.pause)

    def _turn_in_queue(self, evidence: Evidence, states: dict[str, SiteState]) -> Turn:
        return turn_of(self.rollout.waves, self._ahead, evidence.successes | self._successes, states)

    def _patience_s(self, site: str, evidence: Evidence) -> float:
        """An unproven change may be what has cut a site off. That site gets the time to roll back."""
        may_have_started = site in self.rollout.waves.order and site not in self._unready
        is_proven = evidence.successes or self._successes
        return self.rollout.check_s + ROLLBACK_S if may_have_started and not is_proven else SILENT_S

    def _state_of(self, site: str, answer: object, evidence: Evidence) -> SiteState:
        if not isinstance(answer, Answer):
            is_lost = now_s() >= self._silent_s.setdefault(site, now_s()) + self._patience_s(site, evidence)
            return SiteState.UNREACHABLE if is_lost else SiteState.APPLYING
        self._silent_s.pop(site, None)
        report = answer.report
        self._unready.discard(site)
        if report.state in (SiteState.BLOCKED, SiteState.LEFT) and report.attempt == self.rollout.attempt:
            self._unready.add(site)
        has_failed = report.state is SiteState.FAILED and site not in self.rollout.skipped
        if report.attempt != self.rollout.attempt or has_failed:
            return SiteState.WAITING
        if report.tested:  # its signed result may predate a rotation of its CA
            self._successes.add(site)
        return report.state

    async def _confirm(self) -> bool:
        """Whether this site is in touch with the rest: with the primary, or with two sites drawn by lot."""
        primary, others = self._agent.sites.primary, [site for site in self.holders if site != self._me]
        confirmed = await self._confirming(some_of(others, ASKED))
        if self._me == primary:
            return bool(confirmed) or {*self.rollout.waves.order} <= {self._me}
        if len(confirmed) >= WITNESSES or (confirmed and len(others) <= ASKED):
            return True
        return primary in confirmed or bool(await self._confirming([primary]))

    async def _confirming(self, sites: list[str]) -> list[str]:
        """A site that knows of a halt does not confirm, even if this site cannot verify the halt."""
        return [
            site
            for site, answer in (await ask_all(self._agent, self.rollout, sites)).items()
            if isinstance(answer, Answer) and not halt_of(in_force(self.rollout, answer.evidence))
        ]
