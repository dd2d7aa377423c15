"""The Policy port of an agent: a thread waits for the policy's process."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from lucos.actors.message import Message
from lucos.actors.policy import AskPolicy, PolicyAnswered
from lucos.policies.runner import PolicyRunner, try_policy
from lucos.policies.settings import OwnPolicySettings
from lucos.policies.verdict import Verdict

log = logging.getLogger("lucos.policy")


class PolicyPort:
    """Answers through `deliver(sender, reply)`, one question at a time."""

    def __init__(
        self, name: str, settings: OwnPolicySettings, deliver: Callable[[str, Message], None]
    ) -> None:
        self._name = name
        self._settings = settings
        self._deliver = deliver
        self._runner = PolicyRunner(name, settings, log.info, live=True)
        self._asking: asyncio.Future[Verdict] | None = None
        self._trying: asyncio.Future[Verdict] | None = None

    def start(self, complain: Callable[[str, str], None]) -> None:
        """Test the policy at start-up and report a failure: this host may have to run it at any time."""

        def tried(done: asyncio.Future[Verdict]) -> None:
            if not done.cancelled() and (error := done.result().error):
                complain(f"{error}; this host cannot run the policy", self._name)

        if self._name:
            self._trying = asyncio.ensure_future(asyncio.to_thread(try_policy, self._name, self._settings))
            self._trying.add_done_callback(tried)

    def receive(self, message: Message, sender: str) -> None:
        if not isinstance(message, AskPolicy):
            return
        if self._asking is not None and not self._asking.done():
            self._deliver(sender, PolicyAnswered(message.call_id, Verdict(error="it is still deciding")))
            return

        def answered(done: asyncio.Future[Verdict]) -> None:
            if not done.cancelled():
                self._deliver(sender, PolicyAnswered(message.call_id, done.result()))

        self._asking = asyncio.ensure_future(asyncio.to_thread(self._runner.ask, message.state, time.time()))
        self._asking.add_done_callback(answered)

    async def close(self) -> None:
        self._runner.kill()
        await asyncio.gather(*filter(None, (self._asking, self._trying)), return_exceptions=True)
        self._runner.close()
