"""What becomes of a command whose guest goes away while it runs."""

from __future__ import annotations

import asyncio
from contextlib import closing
from unittest.mock import Mock

import libvirt
import pytest

from lucos.actors.ports import Ran, RunCommand
from lucos.errors import LucError, UnknownObject
from lucos.hypervisors.commands import Commands
from lucos.hypervisors.guest_agent import GuestAgents


def run(monkeypatch: pytest.MonkeyPatch, status: Exception) -> Ran:
    async def call(_vm, ask, _pool):
        return ask(Mock())

    monkeypatch.setattr("libvirt.open", Mock())
    monkeypatch.setattr("libvirt_qemu.qemuAgentCommand", Mock(side_effect=['{"return": {"pid": 7}}', status]))
    with closing(GuestAgents("test:///default", call)) as agents:
        return asyncio.run(Commands(agents, lambda _vm: False).run(RunCommand(1, "ve.a", "true")))


def test_a_command_of_a_vm_that_moved_can_be_followed(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run(monkeypatch, UnknownObject("no VM ve.a on this host")) == Ran(7)


@pytest.mark.parametrize(
    ("said", "kind"), [("Invalid parameter 'pid'", "ResultLost"), ("it has been disabled", "OperationFailed")]
)
def test_only_a_forgotten_command_is_lost(monkeypatch: pytest.MonkeyPatch, said: str, kind: str) -> None:
    error = libvirt.libvirtError("")
    error.err = libvirt.VIR_ERR_INTERNAL_ERROR, 0, f"QEMU agent command 'guest-exec-status': {said}"
    with pytest.raises(LucError) as raised:
        run(monkeypatch, error)
    assert raised.value.kind == kind
