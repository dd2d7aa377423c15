"""docs/how-to/near.md: a real VM follows a real client, and simulated VMs follow their users for a day."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest
from reader import save, sh

from lucos.lab.processes import PATIENCE_S


@contextmanager
def client_on(host):
    """Yields the lines of the manual's client. It prints one a second, until its connection breaks."""
    line = f"cat client.sh | luc lab shell {host}"
    with subprocess.Popen(["bash", "-c", line], stdout=subprocess.PIPE, text=True, process_group=0) as client:
        try:
            yield client.stdout
        finally:
            os.killpg(client.pid, signal.SIGKILL)


def hear(lines, count):
    said = [lines.readline().strip() for _ in range(count)]
    print(*said, sep=", ")
    assert all(line.endswith(" ms") for line in said), sh("luc near chat; luc events")


def follows(host):
    """The VM comes to the host of a client, whose one connection outlasts the move."""
    with client_on(host) as lines:
        for _ in range(round(PATIENCE_S / 5)):
            hear(lines, 5)
            (vm,) = json.loads(sh("luc near chat -o json"))["vms"]
            if vm["node"] == host:
                break
        assert f"-> {host}: near users: " in vm["last_move"]
        hear(lines, 5)
        assert f"chat.web  users  {host}" in sh("luc near chat")


@pytest.mark.lab
@pytest.mark.usefixtures("lab_name")
def test_a_vm_follows_a_client_to_the_other_site():
    save("how-to/near.md", "toml ve", "chat", "chat.luc")
    save("how-to/near.md", "sh", "hello", "client.sh")
    sh("luc lab up --nodes 2 --sites 2 --rtt-ms 40")
    sh("luc run chat.luc")
    sh("luc migrate chat.web h1")
    follows("h2")
    assert "h1 -> h2: near users: " in sh("luc events")


def test_latency_over_a_simulated_day_is_close_to_the_best_in_hindsight():
    sh("luc sim run near -o results/near")
    ruled, free = (
        json.loads(Path(f"results/near/users.near={near}/seed-1/summary.json").read_text())
        for near in (True, False)
    )
    assert (ruled["laws_broken"], ruled["actors_failed"]) == ([], [])
    assert ruled["users"]["ratio"] <= 1.2 < 2 < free["users"]["ratio"]
    assert free["users"]["moves"] == 0
    assert ruled["users"]["moves"] <= 30
