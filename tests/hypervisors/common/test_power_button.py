"""Shutdowns and reboots of a fake guest, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from lucos.actors.ports import AGENT_PORT
from lucos.common.errors import OperationFailed, UnknownObject, Unreachable
from lucos.hypervisors.common.guest.agent import NoAnswer, Rejected
from lucos.hypervisors.common.power import PowerControl
from lucos.model import Shutdown, VmSpec
from support.virtual_time import in_virtual_time

VM = "shop.db"


class Guest:
    """A guest that ignores its power button until `deaf_s`. After a press it is off within a minute."""

    def __init__(self, deaf_s: float = 0.0, trouble: str = "", *, heard: bool = True) -> None:
        self.deaf_s, self.heard, self.off = deaf_s, heard, False
        self.domains = Mock(press_power_button=self.press, spec_of=lambda _: VmSpec(VM, "shop", "debian"))
        ask = AsyncMock(side_effect=Unreachable("it is no mini guest"))
        self.agents = AsyncMock()
        self.endings = PowerControl(self.call, ask, self.agents, Mock(), lambda _: trouble)
        self.endings.in_thread = AsyncMock(return_value="")

    async def call(self, _vm: str, work: Callable[[Any], Any], _pool: object = None) -> Any:
        return work(self.domains)

    def press(self, _vm: str) -> None:
        if self.off:
            raise UnknownObject(f"no VM {VM} on this host")
        if asyncio.get_running_loop().time() >= self.deaf_s:
            asyncio.get_running_loop().call_later(55.0, self.end)

    def end(self) -> None:
        self.off = True
        if self.heard:
            self.endings.changed(VM, "stopped")

    async def stop(self, restarts_s: float = 0.0) -> tuple[str, bool, bool]:
        """The note, whether the guest has switched itself off, and whether its power was cut."""
        if restarts_s:
            asyncio.get_running_loop().call_later(restarts_s, self.endings.changed, VM, "rebooted")
        return await self.endings.run(Shutdown(VM, "h1"), 3600.0), self.off, self.domains.kill.called


def test_a_guest_that_restarts_for_an_update_is_not_called_stopped() -> None:
    assert in_virtual_time(Guest(deaf_s=900.0).stop(restarts_s=30.0))[0] == ("", True, False)


def test_a_guest_that_only_seems_stuck_keeps_its_power() -> None:
    assert in_virtual_time(Guest(trouble="no root file system").stop())[0] == ("", True, False)


def test_a_shutdown_for_a_reboot_cuts_no_power() -> None:
    guest = Guest(deaf_s=900.0)
    with pytest.raises(OperationFailed, match="has not shut down"):
        in_virtual_time(guest.endings.run(Shutdown(VM, "h1", keeps_power=True), 60.0))
    assert not guest.domains.kill.called


def test_an_end_that_libvirtd_did_not_report_is_noticed() -> None:
    found, took_s = in_virtual_time(Guest(heard=False).stop())
    assert (found, took_s) == (("", True, False), pytest.approx(60.0))


def test_a_reboot_of_a_guest_that_seems_stuck_names_the_way_out_and_ends_at_the_reset() -> None:
    async def story() -> str:
        endings = Guest(trouble="boot loader prompt").endings
        reboot = asyncio.create_task(endings.reboot(VM, hard=False))
        await asyncio.sleep(30.0)
        step = endings.step(VM)
        endings.changed(VM, "rebooted")
        await reboot
        return step.name if step else ""

    said, took_s = in_virtual_time(story())
    assert said.endswith(f"it seems stuck (boot loader prompt), and luc reset {VM} does not wait")
    assert took_s == 30.0


class GuestWithAgent(Guest):
    """Its agent starts at `up_s`, and answers the requests in `errors` with those."""

    def __init__(self, deaf_s: float, errors: dict[str, Exception], up_s: float = 0.0) -> None:
        super().__init__(deaf_s)
        self.errors, self.frozen, self.modes = errors, True, list[str]()
        self.agents.open_port.side_effect = lambda _: (
            AGENT_PORT if asyncio.get_running_loop().time() >= up_s else ""
        )
        self.agents.ask.side_effect = self.answer

    def answer(self, _vm: str, command: str, arguments: Any = None, timeout_s: int = 0) -> str:
        self.modes += [arguments["mode"]] if arguments else []
        if command in self.errors:
            raise self.errors[command]
        self.frozen &= command != "guest-fsfreeze-thaw"
        if command == "guest-shutdown" and not self.frozen:
            asyncio.get_running_loop().call_later(55.0, self.end)
            raise NoAnswer("it shuts down")
        return "frozen" if self.frozen else "thawed"


@pytest.mark.parametrize("up_s", [0.0, 100.0])
def test_the_agent_thaws_and_stops_a_guest_that_ignores_its_button(up_s: float) -> None:
    guest = GuestWithAgent(9999.0, {}, up_s)
    assert (in_virtual_time(guest.stop())[0], guest.modes) == (("", True, False), ["powerdown"])


@pytest.mark.parametrize(
    ("errors", "modes"),
    [
        ({"guest-fsfreeze-status": NoAnswer("hung")}, []),
        ({"guest-shutdown": Rejected(VM, "off")}, ["powerdown"]),
    ],
)
def test_the_button_replaces_an_agent_that_fails(errors: dict[str, Exception], modes: list[str]) -> None:
    guest = GuestWithAgent(0.0, errors)
    assert (*in_virtual_time(guest.stop()), guest.modes) == (("", True, False), 55.0, modes)
