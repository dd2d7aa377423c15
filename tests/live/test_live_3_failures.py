"""Migrations that cannot end well end all the same: one definite place, a told reason, nothing left held."""

from __future__ import annotations

import re
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
import pytest
from live_luc import LiveLuc, figure

from lucos.cluster.disk_service import disks_dir
from lucos.control.config import dump_config, load_config
from lucos.disks.service import control
from lucos.lab import kill_agent, lab_kill, lab_revive, start_agent, stop_agent
from lucos.lab.network import holder_pid
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import read_record
from lucos.storage.protocol import LimitTunnel

pytestmark = pytest.mark.lab

VM, SOURCE, DESTINATION = "live.c", "h1", "h3"
# A copy of the guest's memory takes about a minute, so that any machine has time to disturb it.
CAP_MIBPS, TIMEOUT_S = 0.4, 12.0
MOVE = ("migrate", VM, DESTINATION)


@contextmanager
def slow_source(luc: LiveLuc, timeout_s: float = 0.0) -> Iterator[Callable[[], None]]:
    """The VM is on h1, whose migrations are slow. The value has its next agent migrate as usual."""
    if luc.where()[VM] != SOURCE:
        ran = luc.luc("migrate", VM, SOURCE)
        assert ran.returncode == 0, ran.stderr
        luc.wait_calm()
    path = read_record(luc.name).host(SOURCE).root_dir / "etc/luc/agent.toml"
    usual, config = path.read_text(), load_config(path)
    slow = msgspec.structs.replace(
        config.hypervisor, bandwidth_mibps=CAP_MIBPS, migration_timeout_s=timeout_s
    )

    def restart() -> None:
        stop_agent(luc.name, SOURCE)
        start_agent(luc.name, SOURCE)

    def reset() -> None:
        path.write_text(usual)

    try:
        path.write_text(dump_config(msgspec.structs.replace(config, hypervisor=slow)))
        restart()
        luc.wait_calm()
        yield reset
    finally:
        if path.read_text() != usual:
            reset()
            restart()


@contextmanager
def in_mid_copy(luc: LiveLuc, *command: str, asked: str = SOURCE) -> Iterator[subprocess.Popen[str]]:
    """`luc COMMAND`, which moves VMs away from h1, in the middle of a copy."""

    def copies() -> bool:
        assert move.poll() is None, move.communicate()
        return bool(being_copied(luc))

    with luc.start(*command, host=asked) as move:
        try:
            wait_until(copies, PATIENCE_S, "a copy under way", poll_s=0.1)
            yield move
        finally:
            move.kill()


def being_copied(luc: LiveLuc) -> list[str]:
    """The VMs of h1 of whose memory a migration has copied a MiB or more."""
    copied = re.compile(r"Memory processed:\s+[\d.]+ MiB")
    return [vm for vm in luc.running([SOURCE]) if copied.search(luc.virsh(SOURCE, "domjobinfo", vm))]


def assert_nothing_is_held_and_a_new_move_works(luc: LiveLuc) -> None:
    luc.wait_calm()
    luc.assert_each_runs_once()
    goal = DESTINATION if luc.where()[VM] == SOURCE else SOURCE
    ran = luc.luc("migrate", VM, goal)
    assert ran.returncode == 0, ran.stderr
    luc.wait_calm()
    assert luc.where()[VM] == goal
    luc.wait_ticks()
    luc.assert_each_runs_once()
    for vm in luc.vms:
        luc.assert_one_life(vm)


@pytest.mark.slow
def test_a_copy_whose_agent_was_killed_ends_in_time(luc: LiveLuc) -> None:
    began_s = time.time()
    with slow_source(luc, TIMEOUT_S):
        with in_mid_copy(luc, *MOVE) as move:
            kill_agent(luc.name, SOURCE)
            _, said = move.communicate(timeout=PATIENCE_S)
        assert move.returncode == 4, said
        start_agent(luc.name, SOURCE)
        failed = luc.news.wait("migration.failed", VM, since_s=began_s)
    figure(f"the new agent ended the copy {failed.time_s - began_s:.1f} s after its start: {failed.text}")
    assert "it is still here" in failed.text
    assert not being_copied(luc)
    assert luc.where()[VM] == SOURCE
    assert_nothing_is_held_and_a_new_move_works(luc)


@pytest.mark.slow
def test_a_partition_whose_source_agent_is_killed_ends_and_the_drain_goes_on(luc: LiveLuc) -> None:
    began_s = time.time()
    with slow_source(luc) as reset, in_mid_copy(luc, "node", "drain", SOURCE, asked="h2") as drain:
        killed_s = time.time()
        kill_agent(luc.name, SOURCE)
        reset()
        start_agent(luc.name, SOURCE)
        root = f"/proc/{holder_pid(luc.name, SOURCE)}/root"
        folder = Path(f"{root}{disks_dir(load_config(Path(root, 'etc/luc/agent.toml')))}")
        for vm in luc.running([SOURCE]):
            with suppress(subprocess.CalledProcessError):  # it has just left
                control.ask(folder, LimitTunnel(luc.virsh(SOURCE, "domuuid", vm).strip(), 0))
        _, said = drain.communicate(timeout=PATIENCE_S)
    figure(f"{SOURCE} empty {time.time() - killed_s:.1f} s after its agent was killed in mid-copy")
    assert drain.returncode == 0, said
    luc.wait_calm()
    assert {luc.where()[vm] for vm in luc.vms} == {"h2", DESTINATION}
    assert luc.news.past("partition.solved", since_s=began_s)
    assert luc.luc("node", "undrain", SOURCE).returncode == 0
    assert_nothing_is_held_and_a_new_move_works(luc)


@pytest.mark.slow
def test_a_destination_killed_in_mid_copy_leaves_the_guest_at_its_source(luc: LiveLuc) -> None:
    ran = luc.luc("node", "drain", DESTINATION)
    assert ran.returncode == 0, ran.stderr
    assert luc.luc("node", "undrain", DESTINATION).returncode == 0
    began_s = time.time()
    with slow_source(luc), in_mid_copy(luc, *MOVE) as move:
        where = luc.where()
        lab_kill(luc.name, DESTINATION)
        _, said = move.communicate(timeout=PATIENCE_S)
        failed = luc.news.wait("migration.failed", VM, since_s=began_s)
    figure(f"told {failed.time_s - began_s:.1f} s after the move began: {failed.text}")
    assert move.returncode in (4, 6), said
    assert "still here, running" in failed.text
    assert luc.running(["h1", "h2"]) == {vm: [node] for vm, node in where.items()}
    lab_revive(luc.name, DESTINATION)
    assert_nothing_is_held_and_a_new_move_works(luc)
