"""How long VMs are silent after their host was killed: `python -m benchmarks.restart`.

Root only, about 45 s a turn; the machine has to be idle. Each VM is that of a VE of its own. All are on the
host that is killed, every other time the one whose member leads etcd.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from contextlib import closing

from lucos.api import requests
from lucos.api.client import Client
from lucos.environments.vefile.reader import parse_ve
from lucos.lab import lab_down, lab_kill, lab_revive, lab_state, lab_together, lab_up
from lucos.lab.campaign.observer import Observer
from lucos.lab.host import HEALTH_PORT, STORE, inside
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import Host, read_record
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

HOSTS = 4
NAMES = ("kept", "also", "shop", "mail", "wiki")
SETTLE_S = 10.0
"""A guest that has just booted looks busy for a while, and would be moved."""

_VE = """
[ve]
name = "{name}"
image = "mini"

[[vm]]
name = "vm"
workload = "tick"

[reliability]
restart = "on-failure"
"""


def leads(one: Host) -> bool:
    """Whether the host's member of etcd leads."""
    metrics = f"http://{one.address}:{HEALTH_PORT}/metrics"
    ask = f"import urllib.request; print(urllib.request.urlopen('{metrics}').read().decode())"
    said = subprocess.run(inside(one, sys.executable, "-c", ask), capture_output=True, text=True)
    return "etcd_server_is_leader 1" in said.stdout


def boots(observer: Observer, vms: list[str]) -> dict[str, str]:
    return {vm: last.boot for vm in vms if (last := observer.last(vm))}


def is_replicated(client: Client, vm: str) -> bool:
    return client.call(requests.Info(vm)).facts.get("lost with its host", "").startswith("nothing")


def turn(name: str, number: int, vms: list[str], observer: Observer) -> str:
    """Gather the VMs on a host, kill it, wait for them, and bring it back; what happened, in a line."""
    hosts = read_record(name).hosts
    leader = next(one for one in hosts if leads(one))
    target = leader if number % 2 else hosts[number // 2 % len(hosts)]
    client = Client(str(next(one for one in hosts if one != target).agent_socket))
    while away := [row.id for row in client.call(requests.Ps()) if row.node != target.name]:
        client.call(requests.Migrate(away[0], target.name), answer_timeout_s=300.0)
    wait_until(lambda: all(is_replicated(client, vm) for vm in vms), PATIENCE_S, "replicas in sync", 0.5)
    before = boots(observer, vms).items()
    killed_s = time.time()
    lab_kill(name, target.name)
    wait_until(lambda: before.isdisjoint(boots(observer, vms).items()), PATIENCE_S, "the failover", 0.1)
    silent = ", ".join(f"{observer.tick_gap_s(vm, killed_s):.1f}" for vm in vms)
    where = ", ".join(last.host for vm in vms if (last := observer.last(vm)))
    lab_revive(name, target.name)
    lab_together(lab_state(name))
    which = f"{target.name}, leader of etcd" if target == leader else target.name
    return f"{which}, killed: silent for {silent} s; now on {where}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.restart", description=__doc__)
    parser.add_argument("--ves", type=int, default=2, choices=range(1, len(NAMES) + 1))
    parser.add_argument("--turns", type=int, default=6)
    parser.add_argument("--cpus", type=float, default=0.5, help="cores of each host")
    asked = parser.parse_args()
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=print)
    name = f"b{os.getpid()}"
    ves = [parse_ve(_VE.format(name=ve)) for ve in NAMES[: asked.ves]]
    vms = [vm.id for ve in ves for vm in ve.vms]
    try:
        lab = lab_up(name, nodes=HOSTS, cpus=asked.cpus, registry="etcd")
        lab_together(lab)
        with closing(Observer(read_record(name).consoles, vms)) as observer:
            for ve in ves:
                Client(lab.host("h1").socket).call(requests.Run(ve, timeout_s=300.0), answer_timeout_s=300.0)
            wait_until(lambda: len(boots(observer, vms)) == len(vms), PATIENCE_S, "a tick of each guest")
            for number in range(asked.turns):
                time.sleep(SETTLE_S)
                print(turn(name, number, vms, observer), flush=True)
    finally:
        lab_down(name)


if __name__ == "__main__":
    main()
