"""Tells the origin of a standby copy what the holder's hosts lack to start the VE, such as a LAN."""

from __future__ import annotations

import asyncio
from math import inf
from types import NoneType

from msgspec.structs import replace

from lucos.common.clock import now_s
from lucos.common.errors import LucError, Refused
from lucos.common.plain import one_line
from lucos.control.components import AgentComponents
from lucos.control.queries.trackers import survey_of
from lucos.environments.messages import Surveyed
from lucos.environments.name_lookup import check_hardware
from lucos.environments.records.standbys import STANDBYS
from lucos.sites.copies.origin import amend
from lucos.sites.copies.records import Protected

SERVICE = "standby.obstacles"
AGE_S = 60.0
TEXT_CHARS_MAX = 200


class Obstacles:
    def __init__(self, agent: AgentComponents) -> None:
        self._agent = agent
        self._asked_s: dict[str, float] = {}
        self._survey: Surveyed | None = None
        self._surveyed_s, self._surveying = -inf, asyncio.Lock()
        agent.sites.answer(SERVICE, NoneType, self._answer)

    async def refreshed(self, site: str, records: list[Protected]) -> list[Protected]:
        """Ask the holder if that is due, and store its answers."""
        is_recent = now_s() < self._asked_s.get(site, -inf) + AGE_S
        if is_recent and all(it.obstacle is not None for it in records):
            return records
        self._asked_s[site] = now_s()
        try:
            told = await self._agent.sites.call(site, SERVICE, None, dict[str, str])
        except LucError:  # such as from release 0.4.0
            return records
        current = [replace(it, obstacle=one_line(told.get(it.id, "")[:TEXT_CHARS_MAX])) for it in records]
        for old, new in zip(records, current, strict=True):
            if new != old:
                await amend(self._agent, old, obstacle=new.obstacle)
        return current

    async def _answer(self, peer: str, _request: None) -> dict[str, str]:
        """By the id of each copy that has an obstacle."""
        survey, found = await self._shared_survey(), {}
        for standby in await STANDBYS.values(self._agent, f"{self._agent.sites.number_of(peer)}/"):
            try:
                check_hardware(survey, (standby.arrived or standby).ve)
            except Refused as error:
                found[standby.id] = error.message
        return found

    async def _shared_survey(self) -> Surveyed:
        """Hundreds of origins may ask."""
        async with self._surveying:
            if self._survey is None or now_s() >= self._surveyed_s + AGE_S:
                self._survey, self._surveyed_s = await survey_of(self._agent), now_s()
            return self._survey
