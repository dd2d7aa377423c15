"""No scheduler: VMs stay where they are unless people move them. The baseline of comparisons."""

from __future__ import annotations

from lucos.actors import Actor, Message, World
from lucos.resources.messages import Relief, Violation


class Nobody(Actor):
    """Reports each violation once as unresolved."""

    def __init__(self, world: World, _settings: None = None) -> None:
        super().__init__(world)
        self._told = ""

    def receive(self, message: Message, _sender: str) -> None:
        match message:
            case Violation(reason=reason) if not self._told:
                self._told = reason
                why = f"{reason}; the strategy none moves no VMs"
                self.world.emit("violation.unresolved", self.world.node, why)
            case Relief():
                self._told = ""
            case _:
                pass
