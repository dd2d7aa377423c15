"""VMs that are started again when they are lost, on real hosts: never twice, and soon."""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from live_luc import LiveLuc, figure

from lucos.api import requests
from lucos.api.answers import VmRow
from lucos.common.errors import Refused
from lucos.hypervisors.watchdog import is_frozen
from lucos.lab import (
    cgroups,
    lab_cut,
    lab_heal,
    lab_kill,
    lab_revive,
    lab_shell_argv,
    start_agent,
    stop_agent,
)
from lucos.lab.campaign.observer import Observer, Stamp
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import read_record
from lucos.resources.leases import LeaseSettings

pytestmark = pytest.mark.lab

VE = """
[ve]
name = "kept"
image = "mini"

[[vm]]
name = "vm"
count = 2
workload = "tick"

[constraints]
plasma = "spread(vm[1..2]);"

[network]

[reliability]
restart = "on-failure"
"""
# The hosts of a lab are on 10.77.0.0/16.
OWN, PORT = "10.77.50.50", 7008
PUBLISHED = f"""
[[publish]]
port = {PORT}
to = "vm:7"
address = "{OWN}"
"""
VMS = ["kept.vm1", "kept.vm2"]
LEASE = LeaseSettings()


@pytest.fixture(scope="module")
def kept(luc_of_three: LiveLuc, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Observer]:
    """Two VMs that are started again; what is heard of them, in which no VM may run twice."""
    luc = luc_of_three
    file = tmp_path_factory.mktemp("kept") / "kept.luc"
    file.write_text(VE + PUBLISHED)
    ran = luc.luc("run", str(file))
    assert ran.returncode == 0, ran.stderr
    observer = Observer(read_record(luc.name).consoles, VMS)
    try:
        wait_until(lambda: all(map(observer.last, VMS)), PATIENCE_S, "first numbers of both")
        yield observer
        assert not observer.ran_twice
    finally:
        observer.close()
        luc.luc("rm", "kept", "--yes")


def another_life(observer: Observer, vm: str, before: Stamp | None) -> None:
    """Wait until the VM counts after another boot. `before` is a tick from before the fault."""
    assert before
    wait_until(lambda: (last := observer.last(vm)) and last.boot != before.boot, PATIENCE_S, f"{vm} again")  # type: ignore


def rows(luc: LiveLuc, at: str) -> dict[str, VmRow]:
    return {row.id: row for row in luc.client(at).call(requests.Ps(ve="kept"))}


def awake(luc: LiveLuc, at: str) -> bool:
    found = rows(luc, at)
    return [vm for vm in VMS if vm in found and found[vm].state == "running"] == VMS


def asked_elsewhere(luc: LiveLuc, host: str) -> str:
    return next(name for name in luc.hosts if name != host)


@pytest.mark.slow
def test_a_vm_whose_process_dies_is_started_again(luc: LiveLuc, kept: Observer) -> None:
    one = read_record(luc.name).host(rows(luc, "h1")["kept.vm1"].node)
    pid = int((one.run_dir / "libvirt/qemu/kept.vm1.pid").read_text())
    before = kept.last("kept.vm1")
    cgroups.signal_process(one.cgroup("guests"), pid, signal.SIGKILL)
    another_life(kept, "kept.vm1", before)


@pytest.mark.slow
def test_vms_run_on_while_their_agent_is_stopped_for_longer_than_its_lease(
    luc: LiveLuc, kept: Observer
) -> None:
    wait_until(lambda: awake(luc, "h1"), PATIENCE_S, "both VMs")
    home, before = rows(luc, "h1")["kept.vm2"].node, kept.last("kept.vm2")
    assert before
    stop_agent(luc.name, home)
    try:
        until_s = time.monotonic() + LEASE.ttl_s + 5.0
        wait_until(lambda: time.monotonic() > until_s, PATIENCE_S, "the end of a lease")
        assert rows(luc, asked_elsewhere(luc, home))["kept.vm2"].node == home
    finally:
        start_agent(luc.name, home)
    wait_until(lambda: awake(luc, home), PATIENCE_S, "both VMs")
    last = kept.last("kept.vm2")
    wait_until(lambda: kept.last("kept.vm2") != last, PATIENCE_S, "counting on")
    assert last
    assert last.boot == before.boot


def sleep_and_wake(luc: LiveLuc, kept: Observer, *, lost: bool) -> None:
    """Suspend and resume VMs that talk to each other over TCP, and notice nothing; one's host may be lost."""
    talks = dict(zip(VMS, ("talk:vm2", "talk:vm1"), strict=True))

    def talked(more: int, than: dict[str, int]) -> bool:
        """Whether both connections live, and so many more answers came on each."""
        heard = {vm: luc.peers(vm).get(talk, (0, 0, "ok")) for vm, talk in talks.items()}
        assert {state for _, _, state in heard.values()} == {"ok"}
        return all(heard[vm][0] >= than.get(vm, 0) + more for vm in VMS)

    for vm, talk in talks.items():
        luc.load(vm, f"tick+{talk}")
    wait_until(lambda: talked(5, {}), PATIENCE_S, "answers", poll_s=0.2)
    lives = {vm: kept.last(vm) for vm in VMS}
    began_s = time.monotonic()
    asleep = luc.client().call(requests.Suspend(ve="kept"), answer_timeout_s=PATIENCE_S)
    figure(f"asleep, and kept in the store, {time.monotonic() - began_s:.1f} s later")
    assert [(outcome.ok, outcome.state) for outcome in asleep] == [(True, "sleeping")] * 2
    assert {row.state for row in rows(luc, "h2").values()} == {"sleeping"}
    home = rows(luc, "h1")["kept.vm1"].node
    at = asked_elsewhere(luc, home)
    if lost:
        lab_kill(luc.name, home)
    began_s = time.monotonic()
    with suppress(Refused):  # the lease of the lost host lasts: it is done when that is over
        luc.client(at).call(requests.Resume(target="kept"), answer_timeout_s=PATIENCE_S)
    wait_until(lambda: awake(luc, at), PATIENCE_S, "all awake")
    figure(f"awake {time.monotonic() - began_s:.1f} s later")
    node = rows(luc, at)["kept.vm1"].node
    assert (node == home) is not lost
    lab_revive(luc.name, home)
    memory = read_record(luc.name).host(home).root_dir / "var/lib/luc/saved/kept.vm1.save"
    wait_until(
        lambda: not memory.exists() and luc.where()["kept.vm1"] == node,
        PATIENCE_S,
        "the end of what slept there",
    )
    answers = {vm: luc.peers(vm)[talk][0] for vm, talk in talks.items()}
    wait_until(lambda: talked(5, answers), PATIENCE_S, "answers on the same connections", poll_s=0.2)
    for vm, before in lives.items():
        last = kept.last(vm)
        wait_until(lambda vm=vm, last=last: kept.last(vm) != last, PATIENCE_S, f"{vm} counting on")  # type: ignore[misc]
        assert before
        assert kept.last(vm).boot == before.boot  # type: ignore[union-attr]


@pytest.mark.slow
def test_a_whole_ve_sleeps_and_goes_on_where_it_was(luc: LiveLuc, kept: Observer) -> None:
    sleep_and_wake(luc, kept, lost=False)


@pytest.mark.slow
def test_vms_of_a_host_that_is_cut_off_freeze_and_run_elsewhere(luc: LiveLuc, kept: Observer) -> None:
    home = rows(luc, "h1")["kept.vm2"].node
    pid = int((read_record(luc.name).host(home).run_dir / "libvirt/qemu/kept.vm2.pid").read_text())
    before = kept.last("kept.vm2")
    lab_cut(luc.name, [home])
    wait_until(lambda: is_frozen(pid), PATIENCE_S, "freezing what runs there")
    another_life(kept, "kept.vm2", before)
    assert rows(luc, asked_elsewhere(luc, home))["kept.vm2"].node != home
    lab_heal(luc.name)
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), PATIENCE_S, "the end of the VM that was taken over")


@pytest.mark.slow
def test_a_restored_ve_is_where_its_checkpoint_has_it(luc: LiveLuc, tmp_path: Path) -> None:
    """With its memory: both VMs remember each other, and what they had counted."""
    vms, talk = ["back.vm1", "back.vm2"], "talk:vm2"
    file = tmp_path / "back.luc"
    file.write_text(VE.replace('"kept"', '"back"'))
    assert luc.luc("run", str(file)).returncode == 0
    observer = Observer(read_record(luc.name).consoles, vms)

    def answers() -> int:
        count, _, state = luc.peers(vms[0]).get(talk, (0, 0, "ok"))
        assert state == "ok"
        return count

    try:
        luc.load(vms[0], f"tick+{talk}")
        wait_until(lambda: answers() > 5 and all(map(observer.last, vms)), PATIENCE_S, "answers", poll_s=0.2)
        began_s = time.time()
        kept = luc.client().call(requests.Checkpoint(target="back", memory=True), answer_timeout_s=PATIENCE_S)
        assert all(outcome.ok for outcome in kept)
        figure(f"stood still for {max(observer.silence_s(vm, began_s) for vm in vms):.1f} s")
        then, heard = {vm: observer.last(vm) for vm in vms}, answers()
        wait_until(lambda: answers() > heard + 20, PATIENCE_S, "more answers", poll_s=0.2)
        restored = luc.client().call(requests.Restore(ve="back"), answer_timeout_s=PATIENCE_S)
        assert [(outcome.ok, outcome.state) for outcome in restored] == [(True, "running")] * 2
        assert answers() < heard + 20
        wait_until(lambda: answers() > heard + 20, PATIENCE_S, "answers on the same connection", poll_s=0.2)
        for vm, before in then.items():
            after = observer.last(vm)
            assert before
            assert after
            assert after.boot == before.boot
        assert observer.ran_twice  # or so it seems: they count again from where they were
    finally:
        observer.close()
        luc.luc("rm", "back", "--yes")


def in_host(luc: LiveLuc, host: str, command: str) -> str:
    argv = [*lab_shell_argv(luc.name, host), "-c", command]
    return subprocess.run(argv, capture_output=True, text=True, check=False, timeout=PATIENCE_S).stdout


def test_vms_of_a_dead_host_run_elsewhere_soon(luc: LiveLuc, kept: Observer) -> None:
    """After all tests that need the VMs of the other VE: those on this host are lost.

    It has the address of the VE's published port, too.
    """

    def having(*hosts: str) -> list[str]:
        return [host for host in hosts if f"{OWN}/32" in in_host(luc, host, "ip address show")]

    (home,) = having(*luc.hosts)
    vm = next((vm for vm, row in rows(luc, "h1").items() if row.node == home), VMS[0])
    if rows(luc, "h1")[vm].node != home:
        assert luc.luc("migrate", vm, home).returncode == 0
    at = asked_elsewhere(luc, home)
    echo = f"echo hello | busybox nc -w 1 {OWN} {PORT}"
    wait_until(lambda: in_host(luc, at, echo) == "hello\n", PATIENCE_S, f"an answer at {OWN}")
    last = kept.last(vm)
    assert last
    killed_s = time.time()
    lab_kill(luc.name, home)
    others = [host for host in luc.hosts if host != home]
    wait_until(
        lambda: having(*others) and in_host(luc, at, echo) == "hello\n", PATIENCE_S, f"{OWN} elsewhere"
    )
    figure(f"{time.time() - killed_s:.1f} s until the published address of a dead host answers")
    another_life(kept, vm, last)
    began_s = kept.began_s(vm, kept.last(vm).boot)  # type: ignore[union-attr]
    figure(f"{began_s - last.at_s:.1f} s from the last sign of life to the first elsewhere")
    lab_revive(luc.name, home)


@pytest.mark.slow
def test_a_ve_goes_on_without_a_host_where_it_slept(luc_of_three: LiveLuc, kept: Observer) -> None:
    """In a cluster that is not whole any more: the other VE has lost VMs with a host."""
    wait_until(lambda: awake(luc_of_three, "h1"), PATIENCE_S, "both VMs")
    sleep_and_wake(luc_of_three, kept, lost=True)
