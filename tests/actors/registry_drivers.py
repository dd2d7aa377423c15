"""Users of real registries, for the port's scenarios."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from lucos.actors import Message
from lucos.actors.ports import RegistryChanged, RegistryReply
from lucos.actors.real.threaded_registry import Deliver, ThreadedRegistry


class RealDriver:
    """Several registries with the same records, as several agents have them."""

    def __init__(self, open_one: Sequence[Callable[[Deliver], ThreadedRegistry]], lease_s: float) -> None:
        self._waiting: dict[str, asyncio.Future[Message]] = {}
        self._calls = 0
        self.changes: asyncio.Queue[Message] = asyncio.Queue()
        self.lease_s = lease_s
        self.users = [open_user(self._deliver) for open_user in open_one]

    def _deliver(self, to: str, message: Message) -> None:
        if isinstance(message, RegistryChanged):
            self.changes.put_nowait(message)
        else:
            self._waiting.pop(to).set_result(message)

    async def call(self, user: int, request: Message) -> RegistryReply:
        self._calls += 1
        sender = f"n{user}/caller-{self._calls}"
        answer = self._waiting[sender] = asyncio.get_running_loop().create_future()
        self.users[user].receive(request, sender)
        reply = await asyncio.wait_for(answer, 10.0)
        assert isinstance(reply, RegistryReply)
        return reply

    async def pass_time(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)

    def now_s(self) -> float:
        return time.monotonic()


def use(make: Callable[[], RealDriver], scenario: Callable[[RealDriver], Awaitable[None]]) -> None:
    """Run `scenario` and close the registries after it."""

    async def main() -> None:
        driver = make()
        try:
            await scenario(driver)
        finally:
            await asyncio.gather(*(user.close() for user in driver.users))

    asyncio.run(main())
