"""What hosts with 10 VMs each ask of the registry, and what that takes of etcd.

`python -m benchmarks.registry [--hosts N] [--seconds S]` simulates the whole agent on N hosts whose owners
start and change VEs, and notes what they ask in S seconds. The same is then asked of three real members on
the loopback, as fast as they answer. Nothing is asserted.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple
from zlib import crc32

from msgspec.structs import replace
from rich.console import Console

from lucos.actors.ports import Record, RegistryDelete, RegistryGet, RegistryPut, RegistryReply
from lucos.actors.real.etcd.client import EtcdClient
from lucos.actors.real.etcd.registry import HEAR_S, EtcdRecords
from lucos.actors.records import Request
from lucos.cluster.join.revocation import POLL_S
from lucos.control.roster import REMOVED
from lucos.lab.host import client_url, member_command
from lucos.simulator.inputs.scenario_files import load_scenario, scenario_path
from lucos.simulator.run import ClusterRun

SETTLED_S = 100.0
THREADS = 8
ANSWER_S = 60.0
MANY_HOSTS = 1000
ADDRESSES = {f"m{number}": f"127.7.4.{number}" for number in (1, 2, 3)}


class Asked(NamedTuple):
    """What a host asked, and when; no request when it only heard of the revision."""

    at_s: float
    node: str
    request: Request | None


def simulate(hosts: int, seconds: float) -> tuple[list[Record], list[Asked]]:
    """The records at the beginning, and what was asked from then on."""
    sets = (
        f"platform.hosts={hosts}",
        f"owners.ves={hosts // 2}",
        f"owners.interval_s={SETTLED_S}",
        "faults.crash_period_s=0",
        "faults.cut_period_s=0",
        "faults.at=[]",
    )
    run = ClusterRun(load_scenario(scenario_path("whole"), sets), 1)
    run.to(SETTLED_S)
    store, answer, asked = run.luc.registry, run.luc.registry.answer, list[Asked]()

    def note(node: str, request: Request, now_s: float) -> RegistryReply:
        asked.append(Asked(now_s, node, request))
        return answer(node, request, now_s)

    before, begin_s = list(store.records.values()), run.luc.simulation.now_s
    store.answer = note  # type: ignore[method-assign]
    run.to(SETTLED_S + seconds)
    # What the parts of an agent ask that the simulator does not have.
    looks = [
        Asked(begin_s + POLL_S * (turn + number / hosts), node, RegistryGet(0, REMOVED.prefix))
        for number, node in enumerate(run.luc.names)
        for turn in range(int(seconds / POLL_S))
    ]
    asked = sorted([*asked, *looks], key=lambda one: (one.node, one.at_s))
    heard = [one for _, mine in groupby(asked, lambda one: one.node) for one in _heard(mine, begin_s)]
    return before, sorted([*asked, *heard], key=lambda one: one.at_s)


def _heard(asked: Iterator[Asked], last_s: float) -> Iterator[Asked]:
    """When a host that asked this heard of the revision alone."""
    for one in asked:
        while one.at_s > last_s + HEAR_S:
            last_s += HEAR_S
            yield Asked(last_s, one.node, None)
        last_s = one.at_s


class Members:
    """Three members of etcd on the loopback."""

    def __init__(self, folder: Path) -> None:
        self._processes = [
            subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *member_command(name, ADDRESSES, folder / name)],
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
            for name in ADDRESSES
        ]
        self.endpoints = [client_url(address, secure=False) for address in ADDRESSES.values()]

    def cpu_s(self) -> float:
        """What all have used so far."""
        stats = [Path(f"/proc/{process.pid}/stat").read_text() for process in self._processes]
        ticks = sum(int(ticks) for stat in stats for ticks in stat.rpartition(")")[2].split()[11:13])
        return ticks / os.sysconf("SC_CLK_TCK")

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


@contextmanager
def members() -> Iterator[Members]:
    with TemporaryDirectory() as folder:
        started = Members(Path(folder))
        try:
            yield started
        finally:
            started.close()


def ask(endpoints: list[str], asked: list[Asked]) -> float:
    """Ask it as fast as it is answered, what is about one key in its order; how many seconds it took."""

    def work(number: int) -> None:
        # Each agent asks the member that is nearest to it.
        nearest = number % len(endpoints)
        records = EtcdRecords(EtcdClient([*endpoints[nearest:], *endpoints[:nearest]], None))
        for one in shares[number]:
            if one.request is None:
                records.hear()
            elif error := records.answer(one.request, time.monotonic() + ANSWER_S).error:
                raise RuntimeError(error)
        records.close()

    shares: list[list[Asked]] = [[] for _ in range(THREADS)]
    for one in asked:
        key = getattr(one.request, "prefix", "") or getattr(one.request, "key", one.node)
        shares[crc32(key.encode()) % THREADS].append(one)
    began_s = time.monotonic()
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(work, range(THREADS)))
    return time.monotonic() - began_s


def begun_again(asked: list[Asked], before: list[Record]) -> Iterator[Asked]:
    """The same of records that were written once instead of as often as `before`."""
    more = {record.key: record.version - 1 for record in before}
    for one in asked:
        request = one.request
        if isinstance(request, RegistryPut | RegistryDelete) and request.expected_version:
            version = max(1, request.expected_version - more.get(request.key, 0))
            one = one._replace(request=replace(request, expected_version=version))
        yield one


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.registry", description=__doc__)
    parser.add_argument("--hosts", type=int, default=150)
    parser.add_argument("--seconds", type=float, default=20.0)
    options = parser.parse_args()
    console = Console(width=110, highlight=False)
    before, asked = simulate(options.hosts, options.seconds)
    host_s = options.hosts * options.seconds
    kinds = Counter(type(one.request).__name__ if one.request else "revision alone" for one in asked)
    for kind, count in kinds.most_common():
        console.print(f"{count / host_s:.3f} per host and second: {kind}")
    with members() as etcd:
        ask(etcd.endpoints, [Asked(0.0, "", RegistryPut(0, r.key, r.value, 0)) for r in before])
        used_s = etcd.cpu_s()
        took_s = ask(etcd.endpoints, list(begun_again(asked, before)))
        used_s = etcd.cpu_s() - used_s
    share_pct = 100 * used_s / host_s * MANY_HOSTS / len(ADDRESSES)
    console.print(f"{len(asked) / took_s:,.0f} questions a second were answered")
    console.print(
        f"{MANY_HOSTS:,} hosts take {share_pct:.0f} % of a core of each of {len(ADDRESSES)} members"
    )


if __name__ == "__main__":
    main()
