"""Two cells for blocking clients. Their agents run in a thread."""

import asyncio
import re
import threading
from contextlib import AsyncExitStack, contextmanager

from lucos.api import Client
from lucos.api.web import WebSettings
from lucos.control.web_settings import SETTINGS
from support.cells import cells
from support.ports import free_port


class ServedCells:
    def __init__(self, loop, stack, folder, hidden):
        self._loop, self._stack = loop, stack
        self.net = self.run(stack.enter_async_context(cells(folder, "paris")))
        self.net.printed = self.run(self.net.join("lyon", hidden=hidden))
        self.paris, self.lyon = (Client(agent.socket) for agent in self.net.values())
        self.forwarded = Client(self.paris.path, "lyon")
        (self.token,) = re.findall(r"luc_\w+", "\n".join(self.net.printed))

    def run(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(300)

    def serve_https(self):
        """Returns the URL of paris."""
        agent, port = self.net["paris"], free_port()
        self.run(SETTINGS.put(agent, "", WebSettings(port)))
        self._stack.push_async_callback(agent.web.close)
        self.run(agent.web.step())
        return f"https://{agent.config.agent.listen}:{port}"

    @contextmanager
    def lyon_cut(self, *, exchange=True):
        self._loop.call_soon_threadsafe(self.net.cut, "lyon")
        try:
            yield
        finally:
            self._loop.call_soon_threadsafe(self.net.heal, "lyon")
            if exchange:
                self.run(self.net.exchange())


@contextmanager
def served_cells(folder, *, hidden=False):
    loop, stack, ended = asyncio.new_event_loop(), AsyncExitStack(), asyncio.Event()

    async def serve():
        async with stack:
            await ended.wait()

    def run():
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(serve())

    (thread := threading.Thread(target=run)).start()
    try:
        yield ServedCells(loop, stack, folder, hidden)
    finally:
        loop.call_soon_threadsafe(ended.set)
        thread.join()
