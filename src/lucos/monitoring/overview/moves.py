"""Derives live migrations, their reasons, and failovers from the hosts' events."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from msgspec.structs import replace

from lucos.actors import address
from lucos.api.overview import HOSTS_SHOWN, MOVES_SHOWN, MoveRow
from lucos.control.event_log import EVENTS, QueryEvents
from lucos.control.queries.description import AGENT
from lucos.control.queries.questions import Questions
from lucos.model import Event
from lucos.model.events import EventKind
from lucos.monitoring.migration_progress import AskProgress
from lucos.monitoring.overview.census import Census, Owner

KEPT, EVENTS_ASKED, ANSWER_S = 500, 500, 0.5
MOVING = "moving"
_ENDS: dict[str, str] = {EventKind.MIGRATION_END: "done", EventKind.MIGRATION_FAILED: "failed"}


class Moves:
    def __init__(self, questions: Questions) -> None:
        self._questions = questions
        self._read_s: dict[str, float] = {}
        self._moving: dict[tuple[str, str], MoveRow] = {}
        self.ended: list[MoveRow] = []

    def shown(self, census: Census, owner: Owner | None) -> list[MoveRow]:
        moving = [row for row in self._moving.values() if _in_progress(row, census)]
        rows = [*sorted(moving, key=lambda row: -row.began_s), *self.ended]
        if owner is not None:
            # A reason may name the VMs and rules of others.
            mine = (row for row in rows if owner.has(census.vms.get(row.vm), row.ended_s or row.began_s))
            rows = [replace(row, why="", detail="" if row.state == "failed" else row.detail) for row in mine]
        return rows[:MOVES_SHOWN]

    async def follow(self, census: Census) -> None:
        """Fetch new events from a limited number of hosts, migration sources first."""
        likely = dict.fromkeys((*(row.source for row in self._moving.values()), *census.sources))
        hosts = list(filter(census.answers, likely | dict.fromkeys(census.hosts)))[: 2 * HOSTS_SHOWN]
        self._read_s = {host: read_s for host, read_s in self._read_s.items() if host in census.hosts}
        query = partial(QueryEvents, limit=EVENTS_ASKED)
        asked = {h: (address(h, EVENTS), partial(query, since_s=self._read_s.get(h, 0.0))) for h in hosts}
        earlier = list(self._moving.values())
        for host, answer in (await self._questions.replies(asked, ANSWER_S)).items():
            if answer and (own := [event for event in answer.events if event.node == host]):
                self._read_s[host] = own[-1].time_s
                self._take(own)
        # If the source host died, no event records the migration's end.
        over = {row for row in earlier if not _in_progress(row, census)}
        self._moving = dict([each for each in self._moving.items() if each[1] not in over][-KEPT:])
        self.ended = sorted(set(self.ended), key=lambda row: (-row.ended_s, row.vm))[:KEPT]
        await self._ask_progress(census)

    def _take(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.kind == EventKind.VM_LOST:
                at_s = event.time_s
                self.ended.append(MoveRow(event.subject, "", "", "", "restart", at_s, at_s, event.text))
            if not (event.kind.startswith("migration.") and "destination" in event.data):
                continue
            to, why = str(event.data["destination"]), str(event.data.get("reason", ""))
            row = MoveRow(event.subject, event.node, to, why, MOVING, event.time_s)
            if event.kind == EventKind.MIGRATION_START:
                self._moving[row.vm, row.source] = row
            elif state := _ENDS.get(event.kind):
                self._moving.pop((row.vm, row.source), None)
                took_s = event.data.get("duration_s")
                began_s = event.time_s - (took_s if isinstance(took_s, float) else 0.0)
                self.ended.append(
                    MoveRow(row.vm, row.source, to, why, state, began_s, event.time_s, event.text)
                )

    async def _ask_progress(self, census: Census) -> None:
        rows = {r.vm: r for r in self.shown(census, None) if r.state == MOVING and census.answers(r.source)}
        asked = {vm: (address(row.source, AGENT), partial(AskProgress, vm=vm)) for vm, row in rows.items()}
        for vm, answer in (await self._questions.replies(asked, ANSWER_S)).items():
            if answer and answer.done_pct is not None:
                detail = f"{answer.done_pct:.0f} % of its memory is copied"
                self._moving[vm, rows[vm].source] = replace(rows[vm], detail=detail)


def _in_progress(move: MoveRow, census: Census) -> bool:
    row = census.vms.get(move.vm)
    return row is not None and (row.node, row.migrating_to) == (move.source, move.destination)
