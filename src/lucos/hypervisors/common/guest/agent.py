"""How the shared parts reach guests, and how a request to qemu-guest-agent fails."""

from __future__ import annotations

from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

from lucos.common.errors import OperationFailed

ANSWER_S = 10
SYNC_S = 3
"""Minimum time that libvirt waits for the `guest-sync` that it sends after an unanswered request."""


class NoAgent(OperationFailed):
    """No program in the guest has the agent's port open."""


class NoAnswer(OperationFailed):
    """The agent has its port open, and has not answered. It may still carry out the request.

    Unless it `timed_out`, libvirt may not have asked: it waits for another request, or has dropped the agent.
    """

    def __init__(self, message: str, *, timed_out: bool = False) -> None:
        super().__init__(message)
        self.timed_out = timed_out


class Rejected(OperationFailed):
    """The agent answered with an error. It has no error codes, only the text `text`."""

    def __init__(self, vm: str, text: str) -> None:
        super().__init__(f"{vm}: its guest's agent: {text}")
        self.text = text


class Guests(ABC):
    """A driver's communication channels to the guests of one host."""

    @abstractmethod
    async def ask(
        self, vm: str, command: str, arguments: dict[str, Any] | None = None, timeout_s: int = ANSWER_S
    ) -> Any:
        """The result from qemu-guest-agent. Raises the errors above, or `Refused` if the VM does not run."""

    @abstractmethod
    async def has_agent(self, vm: str) -> bool:
        """Whether a program in the guest has `AGENT_PORT` open."""

    @abstractmethod
    async def open_port(self, vm: str) -> str:
        """The first of `MINI_PORT` and `AGENT_PORT` that a running guest has open, or ""."""

    @abstractmethod
    async def mini_socket(self, vm: str) -> Path:
        """The host's end of `MINI_PORT`."""

    @abstractmethod
    async def activity(self, vm: str, *, with_io: bool) -> tuple[int, float]:
        """`io_count` and `run_delay_s` of `Pinged`. Raises `Refused` while the VM is frozen."""

    @abstractmethod
    async def note_frozen(self, vm: str, frozen: bool) -> None:
        """Record whether the guest's file systems still need a thaw. The flag migrates with the VM."""

    @abstractmethod
    async def is_noted(self, vm: str) -> bool: ...

    @abstractmethod
    def close(self) -> None: ...
