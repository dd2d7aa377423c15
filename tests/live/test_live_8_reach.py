"""People reach VMs: through a port that every host takes, also while the VM moves."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from live_luc import LiveLuc, figure

from lucos.lab import lab_shell_argv
from lucos.lab.processes import PATIENCE_S, wait_until

pytestmark = pytest.mark.lab

PORT = 7007
# Sends numbers to an echo, hears each come back, and at the end says how many and the longest silence.
TALK = """
import signal, socket, sys, time
going = True
def end(*_):
    global going
    going = False
signal.signal(signal.SIGTERM, end)
with socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=300) as peer:
    lines, count, longest_s, heard_s = peer.makefile("rw"), 0, 0.0, time.monotonic()
    print("connected", flush=True)
    while going or count < 5:
        lines.write(f"{count}\\n"); lines.flush()
        assert lines.readline() == f"{count}\\n"
        now_s = time.monotonic()
        count, longest_s, heard_s = count + 1, max(longest_s, now_s - heard_s), now_s
        time.sleep(0.03)
print(count, round(longest_s * 1000), flush=True)
"""


def wait_unloaded(luc: LiveLuc) -> None:
    """`luc apply` refuses a migrating VM, and a host near its capacity may start a migration at any time."""

    def is_unloaded() -> bool:
        return all(host.cpu_demand_pct < 0.7 * host.cpu_capacity_pct for host in luc.nodes().values())

    wait_until(is_unloaded, PATIENCE_S, "spare CPU on all hosts", poll_s=0.2)
    luc.wait_calm()


@pytest.fixture
def published(luc: LiveLuc, tmp_path: Path) -> Iterator[LiveLuc]:
    """The echo of the VM c is published."""
    for vm in luc.vms:
        luc.load(vm, "idle")
    wait_unloaded(luc)
    file = tmp_path / "live.luc"
    file.write_text(f'{luc.ve.source}\n[[publish]]\nport = {PORT}\nto = "c:7"\n')
    applied = luc.luc("apply", str(file), "--yes")
    assert applied.returncode == 0, applied.stderr
    yield luc
    wait_unloaded(luc)
    file.write_text(luc.ve.source)
    assert luc.luc("apply", str(file), "--yes").returncode == 0


def talk(host: str, port: int, *inside: str) -> subprocess.Popen[str]:
    """One who talks to the echo there, from this machine or `inside` another."""
    command = f"exec {sys.executable} - {host} {port}"
    caller = subprocess.Popen(
        [*(inside or ("sh",)), "-c", command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    assert caller.stdin
    assert caller.stdout
    caller.stdin.write(TALK)
    caller.stdin.close()
    assert caller.stdout.readline() == "connected\n"
    return caller


def test_connections_from_outside_go_on_while_the_vm_moves(published: LiveLuc) -> None:
    luc, source = published, published.where()["live.c"]
    destination = next(host for host in luc.hosts if host != source)
    with ExitStack() as ending:
        forward = ending.enter_context(luc.start("forward", "0", "c:7"))
        ending.callback(forward.kill)
        assert forward.stderr
        own_port = int(forward.stderr.readline().split()[0].rpartition(":")[2])
        callers = {
            "a published port": talk(
                luc.nodes()[source].address, PORT, *lab_shell_argv(luc.name, destination)
            ),
            "luc forward": talk("127.0.0.1", own_port),
            "a LAN": talk("10.77.99.9", 7, *lab_shell_argv(luc.name, source)),
        }
        moved = luc.luc("migrate", "c", destination)
        for way, caller in callers.items():
            ending.enter_context(caller)
            caller.terminate()
            assert caller.stdout
            count, longest_ms = map(int, caller.stdout.readline().split())
            figure(f"through {way}: {count} answers, longest silence {longest_ms} ms in a move")
    assert moved.returncode == 0, moved.stderr
    assert luc.where()["live.c"] == destination
