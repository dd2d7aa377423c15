"""Request-reply calls with deadlines on top of one-way messages. Only this module matches replies."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from lucos.actors.conversation import Reply
from lucos.actors.message import Message, Reminder
from lucos.actors.world import Timer, World


class CallTimeout(Reminder, frozen=True):
    """A timer: the call's deadline has passed."""

    call_id: int


class CallAgain(Reminder, frozen=True):
    """A timer: resend the request, as it or its reply may have been lost."""

    call_id: int


class UnderWay(Message, frozen=True):
    """A keepalive for a request that is still in progress. It restarts the caller's timeout.

    A long-running handler sends it periodically, or in reply to a repeated request. `progress` is a text for
    users.
    """

    call_id: int
    progress: str = ""


Then = Callable[[Any], None]


class Calls:
    """Open calls of one actor. The answer (or None at the deadline) goes to `then`, exactly once.

    The question and its answer carry `call_id`; the owner passes every message it receives to `settle`
    first, which says whether it was an answer. Open calls are bounded by their deadlines.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        # Ids start at random so that an answer to a predecessor (before a restart) is not mistaken for ours.
        self._next = world.random.randrange(2**31) * 2**16
        self._open: dict[int, tuple[Timer, Then, float]] = {}
        self._again: dict[int, tuple[str, Message, float, Timer]] = {}
        self._on_progress: dict[int, Callable[[str], None]] = {}

    def number(self) -> int:
        """Allocate a call id, also for a question whose answer is not awaited here."""
        self._next += 1
        return self._next

    def ask(
        self,
        to: str,
        question: Callable[[int], Message],
        timeout_s: float,
        then: Then,
        again_s: float = 0.0,
        told: Callable[[str], None] | None = None,
    ) -> int:
        """Send `question(call_id)` to `to`; `then(answer or None)` follows.

        With `again_s` the question is repeated at that interval, and the receiver must recognise repeats by
        their `call_id`. Each `UnderWay` restarts the timeout, and `told` gets its progress.
        """
        call_id = self.number()
        timer = self._world.after(timeout_s, CallTimeout(call_id))
        self._open[call_id] = (timer, then, timeout_s)
        asked = question(call_id)
        if told:
            self._on_progress[call_id] = told
        if again_s:
            self._again[call_id] = to, asked, again_s, self._world.after(again_s, CallAgain(call_id))
        self._world.send(to, asked)
        return call_id

    def ask_all(
        self,
        questions: Mapping[str, tuple[str, Callable[[int], Message]]],
        timeout_s: float,
        then: Callable[[dict[str, Any]], None],
        again_s: float = 0.0,
    ) -> dict[str, int]:
        """Send several requests, each `key: (to, question)`, and collect the replies.

        `then({key: answer | None})` is called once all have been answered or timed out. Returns the call ids.
        `again_s` is as in `ask`.
        """
        answers: dict[str, Any] = {}
        if not questions:
            then(answers)

        def collector(key: str) -> Then:
            def answered(answer: Any) -> None:
                answers[key] = answer
                if len(answers) == len(questions):
                    then({name: answers[name] for name in questions})

            return answered

        return {
            key: self.ask(to, question, timeout_s, collector(key), again_s)
            for key, (to, question) in questions.items()
        }

    def reply(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Reply[Any]:
        """The awaitable form of `ask`. Its result is the reply, or None on timeout."""
        return Reply(lambda then: self.ask(to, question, timeout_s, then))

    def replies(
        self, questions: Mapping[str, tuple[str, Callable[[int], Message]]], timeout_s: float
    ) -> Reply[dict[str, Any]]:
        """The awaitable form of `ask_all`."""
        return Reply(lambda then: self.ask_all(questions, timeout_s, then))

    def pause(self, delay_s: float) -> Reply[None]:
        """An awaitable that sleeps for `delay_s`."""
        return Reply(lambda then: self.after(delay_s, then))

    def after(self, delay_s: float, then: Then) -> int:
        """Call `then(None)` after `delay_s`. Returns a call id, for `give_up` and `forget`."""
        call_id = self.number()
        self._open[call_id] = self._world.after(delay_s, CallTimeout(call_id)), then, delay_s
        return call_id

    def give_up(self, call_id: int) -> None:
        """Settle an open call as if its deadline had passed; harmless when it is settled already."""
        self.settle(CallTimeout(call_id))

    def forget(self, call_id: int) -> None:
        """Drop an open call without calling its `then`; harmless if it is settled."""
        if again := self._again.pop(call_id, None):
            again[3].cancel()
        self._on_progress.pop(call_id, None)
        entry = self._open.pop(call_id, None)
        if entry is not None:
            entry[0].cancel()

    def settle(self, message: Message) -> bool:
        """Handle a reply, keepalive or timer of a call. Returns whether `message` was consumed."""
        call_id = getattr(message, "call_id", None)
        if call_id is None:
            return False
        if call_id not in self._open:
            return type(message) in (CallTimeout, CallAgain, UnderWay)
        if isinstance(message, CallAgain):
            if call_id in self._again:
                to, asked, again_s, _ = self._again[call_id]
                self._again[call_id] = to, asked, again_s, self._world.after(again_s, message)
                self._world.send(to, asked)
            return True
        if isinstance(message, UnderWay):
            timer, then, timeout_s = self._open[call_id]
            timer.cancel()
            self._open[call_id] = self._world.after(timeout_s, CallTimeout(call_id)), then, timeout_s
            if call_id in self._on_progress:
                self._on_progress[call_id](message.progress)
            return True
        then = self._open[call_id][1]
        self.forget(call_id)
        then(None if isinstance(message, CallTimeout) else message)
        return True
