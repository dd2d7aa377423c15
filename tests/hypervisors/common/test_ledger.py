"""The ledger of running VMs, across reboots, power cuts and agent restarts."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from lucos.hypervisors.common.ledger import Ledger, Left
from lucos.model import VmSpec

WEB, DB = VmSpec("shop.web", "shop", "mini"), VmSpec("shop.db", "shop", "mini")


class Machine:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.boot = folder / "run" / "boot"

    def agent(self) -> Ledger:
        return Ledger(self.folder / "running", self.boot)

    def lose_power(self) -> None:
        self.boot.unlink()


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_who_ran_at_a_power_cut_is_known_after_it(machine: Machine) -> None:
    ledger = machine.agent()
    ledger.note("a1", WEB)
    ledger.note("a2", DB)
    ledger.drop("a2")
    machine.lose_power()
    assert machine.agent().take_stock({}) == {"shop.web": Left("a1", WEB)}
    # The agent is restarted before the VM runs again.
    again = machine.agent()
    assert again.take_stock({}) == {"shop.web": Left("a1", WEB)}
    again.note("a1", WEB)
    assert machine.agent().take_stock({"a1": WEB}) == {}


def test_who_ended_while_no_agent_was_here_does_not_come_back(machine: Machine) -> None:
    machine.agent().note("a1", WEB)
    assert machine.agent().take_stock({}) == {}
    machine.lose_power()
    assert machine.agent().take_stock({}) == {}


def test_of_several_disks_of_a_vm_the_last_counts_and_none_if_it_runs(machine: Machine) -> None:
    ledger = machine.agent()
    ledger.note("a1", WEB)
    ledger.note("a2", WEB)
    machine.lose_power()
    assert machine.agent().take_stock({}) == {"shop.web": Left("a2", WEB)}
    assert machine.agent().take_stock({"a3": WEB}) == {}


def test_a_file_that_cannot_be_read_harms_nobody(machine: Machine) -> None:
    machine.agent().note("a1", WEB)
    (machine.folder / "running" / "a2").write_bytes(b"\xff")
    (machine.folder / "running" / "a3.tmp").write_bytes(b"")
    machine.lose_power()
    assert machine.agent().take_stock({}) == {"shop.web": Left("a1", WEB)}
    assert [path.name for path in (machine.folder / "running").iterdir()] == ["a1"]


def test_threads_may_note_the_same_vm_at_once(machine: Machine) -> None:
    """One thread has just started the VM, while another records its rules."""
    ledger = machine.agent()
    specs = [msgspec.structs.replace(WEB, memory_mib=100 + n) for n in range(200)]
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda spec: ledger.note("a1", spec), specs))
    ledger.note("a1", WEB)
    machine.lose_power()
    assert machine.agent().take_stock({}) == {"shop.web": Left("a1", WEB)}
