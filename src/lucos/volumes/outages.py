"""Lets the wait for an upload or a copy outlast a short outage of the registry or of the disk's host."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from lucos.actors import Calls
from lucos.common.errors import Unreachable
from lucos.volumes.messages import ANSWER_S, VolumesChecked

OUTAGE_S, RETRY_S = 60.0, 5.0

T = TypeVar("T")


async def despite_outage(
    calls: Calls, step: Callable[[], Awaitable[T]], tell: Callable[[str], None] = lambda _: None
) -> T:
    """Repeat an idempotent request to the registry, whose failure would waste a long upload."""
    for _ in range(round(OUTAGE_S / RETRY_S)):
        try:
            return await step()
        except Unreachable as error:
            tell(f"waiting: {error.message}")
        await calls.pause(RETRY_S)
    return await step()


class UploadWatch:
    """A failure is final until a host has reported progress, and always if the caller cannot be `patient`."""

    def __init__(self, calls: Calls, tell: Callable[[str], None], *, patient: bool = True) -> None:
        self._calls, self._tell, self._patient = calls, tell, patient
        self._tries = Counter[str]()  # how many more polls each uploading host may miss

    async def read(self, records: Callable[[], Awaitable[T]]) -> T:
        return await (despite_outage(self._calls, records, self._tell) if self._tries else records())

    def note_progress(self, host: str) -> None:
        if self._patient:
            self._tries[host] = round(OUTAGE_S / ANSWER_S)

    def silent(self, answers: Mapping[str, VolumesChecked | None]) -> set[str]:
        """The hosts to give up after this poll."""
        lost = set()
        for host, answer in answers.items():
            if answer is None and self._tries[host]:
                self._tries[host] -= 1
                self._tell(f"waiting: {host} does not answer")
            elif answer is None:
                lost.add(host)
            elif any(disk.progress for disk in answer.disks):
                self.note_progress(host)
        return lost
