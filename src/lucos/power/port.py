"""The power port: what an agent can do to its own machine, and to the BMCs that it reaches."""

from __future__ import annotations

from typing import Protocol


class Switches(Protocol):
    """Power switches of any hosts, as this host reaches them.

    Methods raise `Unreachable` if another try or another host may succeed. Any other `LucError`, such as a
    wrong password, is not retried: BMCs lock accounts.
    """

    async def fingerprints(self) -> dict[str, str]:
        """For each host with a switch, a text that changes with its settings, and reveals no secret."""

    async def is_on(self, host: str) -> bool | None:
        """None if the switch cannot tell, as with Wake-on-LAN."""

    async def switch_on(self, host: str) -> None:
        """Does nothing to a host that is on."""


class Machine(Protocol):
    """This host."""

    def boot_id(self) -> str: ...

    async def obstacle(self) -> str:
        """Why the agent must not shut this machine down; "" if it may."""

    async def shut_down(self) -> None:
        """Start a clean shutdown of the operating system."""

    async def duties(self) -> dict[str, list[str]]:
        """For each host that the registry or the image store needs, phrases such as `is a voter`."""

    async def work(self, host: str, /) -> str:
        """What a host must finish before it sleeps, such as a backup; "" if there is none."""


class PowerControl(Protocol):
    switches: Switches
    machine: Machine

    def watch(self, host: str) -> None:
        """Follow the change that the host's record asks for."""
