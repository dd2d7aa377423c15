"""The port that carries alerts to their receivers, each delivery in a thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress

from lucos.actors import Message
from lucos.control.calls import serve
from lucos.monitoring.alerts.messages import DELIVERY_S, AlertsSent, Deliver

AT_ONCE = 32


class Courier:
    def __init__(
        self, node: str, deliver: Callable[[str, Message], None], limit_s: float = DELIVERY_S
    ) -> None:
        self._node, self._limit_s = node, limit_s
        self._at_work = 0
        self.receive = serve(deliver, {Deliver: self._deliver})

    async def _deliver(self, message: Deliver, _sender: str) -> AlertsSent:
        if self._at_work >= AT_ONCE:
            return AlertsSent(message.call_id, f"{AT_ONCE} deliveries are under way")
        loop, result = asyncio.get_running_loop(), asyncio.Queue[str]()

        def work() -> None:
            from lucos.monitoring.alerts.delivery import deliver  # lazy, to save memory

            error = deliver(message.receiver, self._node, message.rows, self._limit_s)
            with suppress(RuntimeError):  # the agent has ended
                loop.call_soon_threadsafe(result.put_nowait, error)

        self._at_work += 1
        # Not in the loop's thread pool: a hanging DNS lookup must not block other work.
        threading.Thread(target=work, name="alerts", daemon=True).start()
        error = await result.get()
        self._at_work -= 1
        return AlertsSent(message.call_id, error)
