"""No scheduler: VMs stay where they are unless people move them. The baseline of comparisons."""

from __future__ import annotations

from lucos.actors import Actor, Calls, Message, World
from lucos.model import Plan
from lucos.model.events import EventKind
from lucos.overlay.messages import MEMBERSHIP, MembersChanged, Watch
from lucos.resources.messages import Relief, Violation
from lucos.resources.schedulers.rounds import Result, Round, RoundSettings

# The pause between two tries to empty this host.
RETRY_S = 10.0


class Nobody(Actor):
    """Reports each violation once as unresolved. Drains are still carried out, as a user requested them."""

    def __init__(self, world: World, _settings: None = None) -> None:
        super().__init__(world)
        self._reported = ""
        self._calls = Calls(world)
        self._hosts: list[str] | None = None  # watched from the first drain on
        self._round: Round | None = None
        self._next_s = 0.0

    def receive(self, message: Message, _sender: str) -> None:
        if self._calls.settle(message) or (self._round is not None and self._round.receive(message)):
            return
        match message:
            case Violation(draining=True):
                self._drain()
            case Violation(reason=reason) if not self._reported:
                self._reported = reason
                why = f"{reason}; the strategy none moves no VMs"
                self.world.emit(EventKind.VIOLATION_UNRESOLVED, self.world.node, why)
            case Relief():
                self._reported = ""
            case MembersChanged(members=members):
                self._hosts = [member.node for member in members if member.present]
                if self._round is not None:
                    self._round.nodes_died({member.node for member in members if not member.present})
            case _:
                pass

    def _drain(self) -> None:
        if self._hosts is None:
            self._hosts = []
            self.world.send(MEMBERSHIP, Watch())
        elif self._hosts and self._round is None and self.world.now_s() >= self._next_s:
            # A round that is given nothing to do still empties draining hosts.
            self._round = Round(
                self.world, self._calls, RoundSettings(), "", self._hosts, lambda _: Plan(), self._ended
            )

    def _ended(self, _result: Result) -> None:
        self._round, self._next_s = None, self.world.now_s() + RETRY_S
