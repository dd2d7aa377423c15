"""Hours of operations and faults in three sites, one behind NAT: `make test SUITE=soak`.

1. Two guests write beside all histories: books has a replica, and till a standby copy in another site.
2. Histories follow each other. Each ends by reading its data back, and deleting what it has made.
3. After ten minutes the sites rest, and their use of resources becomes the baseline.
4. From then on, faults also kill processes, but only on two hosts. Any other restart fails the run.
5. At the end the sites rest again. No resource of any host may be more than 10 % above the baseline.
   `soak_usage` has the exceptions.

The run continues after a failure. The folder `--report` gets every sample in full, and the hosts' journals.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

from machines import Bed, Machine
from soak_sites import CRASHES, CRASHING, CUTS, RESIDENTS, SITES, Faults, SitesBackend, log_in
from soak_usage import Sample, invocations, leaks, lowest, measure, table
from transfers.loaded_servers import LoadedServers

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.lab.campaign.observer import BLOCK_BYTES, BLOCKS, FIRST_BYTE
from lucos.networks.encryption import RETIRED_S
from servers import write_guest_disk
from support.history.federated import STEPS, FederatedHistory
from support.history.stock_servers import HANG_S, VMS, prepare_site
from support.stock_debian import newest_package, with_package

WARM_UP_S = 600.0
REST_S = RETIRED_S + 60.0  # an unused tunnel between sites stays longest
SAMPLES, SAMPLE_GAP_S = 6, 11.0
STATUS = "luc host ls; luc ps; luc site ls; luc events | tail -n 40"
WRITES = 'workload = "tick+blocks"\n[reliability]\n'


def output_of(machine: Machine, script: str) -> str:
    """For diagnosis, so a failure is output too."""
    try:
        return machine.sh(f"exec 2>&1; {script}", 120.0)
    except (RuntimeError, ValueError, subprocess.TimeoutExpired) as error:
        return str(error)


def set_up(luc: LoadedServers) -> None:
    luc.create(*SITES["hq"][1:], options="--site hq")
    for site in ("depot", "shop"):
        (host,) = SITES[site]
        luc.add_site(host, site)
        write_guest_disk(luc.home(host) / "mini.qcow2")
        luc.luc(host, "image import mini.qcow2 --name mini")
    (luc.bed.folder / "token").write_text(luc.token)
    for host in luc.machines:
        log_in(luc, host)
    for hosts in SITES.values():
        prepare_site(luc, hosts[0])
    luc.run("till", on="h5", more=WRITES + 'standby = "every 1 min to depot"')
    preallocate_till(luc)


def preallocate_till(luc: LoadedServers) -> None:
    """Its thin disk would otherwise grow by 3.5 MiB an hour."""
    client, sessions = luc.client("h5"), luc.observer.ledger.sessions
    luc.wait(lambda: "till.db" in sessions, "the first blocks of till")
    assert client.call(requests.Load("till.db", "tick")).ok
    place = f"bs=1M seek={FIRST_BYTE >> 20} count={BLOCKS * BLOCK_BYTES >> 20}"
    luc.in_guest("till", f"busybox yes | dd of=/dev/vda {place} iflag=fullblock conv=fsync", "h5")
    del sessions["till.db"]
    assert client.call(requests.Load("till.db", "tick+blocks")).ok


def tour(luc: LoadedServers) -> None:
    """Hosts load code at its first use, and ten minutes of random commands may miss a host.

    The first published port switches forwarding on for good, with the rules that guard it.
    """
    luc.run("tour", on="h4", more='[[publish]]\nport = 7\nto = "db"')
    for place in ("hq/h1", "h2", "h3", "shop", "depot"):
        print(f"a VM visits {place}", flush=True)
        luc.luc("h1", "migrate", "tour.db" if place in luc.machines else "tour", place)
        luc.luc("h1", "backup create tour")


class Soak:
    """A step that fails is one of the `findings`, and the run continues."""

    def __init__(self, luc: LoadedServers, seed: int, report: Path) -> None:
        self.findings: list[str] = []
        self.counts = Counter[str]()
        self._luc, self._seeds, self._began_s = luc, count(1000 * seed), time.monotonic()
        self._series: dict[str, Sample] = {}
        self._report = report

    def run(self, duration_s: float) -> None:
        started, warm_up_s = self._invocations(), min(WARM_UP_S, duration_s / 2)
        self._record("baseline", baseline := self._phase(warm_up_s, CUTS))
        print(table(baseline, self._series), flush=True)
        try:
            self._record("end", self._phase(duration_s - warm_up_s, CUTS | CRASHES))
        finally:
            print(table(baseline, self._series), flush=True)
        self.findings += leaks(baseline, self._series["end"])
        with self._attempt("the check for restarts"):
            self.findings += (
                f"{it} has restarted" for it, now in self._invocations().items() if now != started[it]
            )
        with self._attempt("the last boot of till"):
            self._read_back("till.db")

    @contextmanager
    def _attempt(self, what: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            text = error.in_full if isinstance(error, LucError) else f"{type(error).__name__}: {error}"
            self.findings.append(f"{time.strftime('%X')} {what}: {text}")
            for hosts in SITES.values():
                print(output_of(self._luc.machines[hosts[0]], STATUS), flush=True)
        observer = self._luc.observer
        setbacks = (str(it) for it in observer.ledger.setbacks() if it.volume in RESIDENTS)
        for text in (*observer.ran_twice[:10], *observer.ledger.damaged[:10], *setbacks):
            if text not in self.findings:
                print(f"{time.strftime('%X')} during {what}: {text}", flush=True)
                self.findings.append(text)

    def _record(self, title: str, sample: Sample) -> None:
        self._series[title] = sample
        text = json.dumps({" ".join(key): parts for key, parts in sample.items()}, indent=1, sort_keys=True)
        (self._report / f"{title}.json").write_text(text)

    def _phase(self, duration_s: float, faults: Faults) -> Sample:
        """Histories, then a rest. That is without books, whose replica may be on any host by then."""
        luc, idle = self._luc, self._backend({}, 0.0)
        luc.run("books", more=WRITES + 'restart = "on-failure"')
        for host in SITES["hq"]:  # or an agent loads 7 MiB of code only when it first summarises the site
            with self._attempt(f"the analysis of host failures on {host}"):
                luc.luc(host, "site ls")
        idle.clear(self._attempt)
        self._run_histories(duration_s, faults)
        with self._attempt("the last boot of books"):
            self._read_back("books.db")
        with self._attempt("the removal of books"):
            luc.sh("h1", "luc rm books --yes; luc disk purge --yes")
        luc.observer.ledger.sessions.pop("books.db", None)
        with self._attempt("the pause of till"):
            luc.luc("h5", "pause till")  # or the samples would depend on the progress of its standby copy
        sample = self._rest()
        with self._attempt("the resume of till"):
            luc.luc("h5", "resume till")
        return sample

    def _backend(self, faults: Faults, until_s: float, seed: int = 0) -> SitesBackend:
        return SitesBackend(seed, self._luc, self.counts, faults, until_s)

    def _run_histories(self, duration_s: float, faults: Faults) -> None:
        until_s = time.monotonic() + duration_s
        while time.monotonic() < until_s:
            print(f"{time.strftime('%X')} seed {(seed := next(self._seeds))}", flush=True)
            backend = self._backend(faults, until_s, seed)
            with self._attempt(f"history {seed}"):
                FederatedHistory(seed, backend).run([{requests.Run}, *STEPS])
                backend.end()
                self.counts["histories"] += 1
            with self._attempt(f"the recovery from history {seed}"):
                backend.settle()
            with self._attempt(f"the cleanup after history {seed}"):
                backend.clear(self._attempt)
            self._record(f"{(time.monotonic() - self._began_s) / 60:.0f} min", self._sample())

    def _sample(self) -> Sample:
        sample: Sample = {}
        for machine in self._luc.machines.values():
            with self._attempt(f"a sample of {machine.name}"):
                sample |= measure(machine)
        return sample

    def _rest(self) -> Sample:
        for _ in range(2):
            self._collect_garbage()
            time.sleep(REST_S / 2)
        samples = []
        for _ in range(SAMPLES):
            samples.append(self._sample())
            time.sleep(SAMPLE_GAP_S)
        for _ in range(2):  # each standby copy of till leaves two versions as garbage, even in the pause
            self._collect_garbage()
            samples.append(self._sample())
        return lowest(samples)

    def _collect_garbage(self) -> None:
        for host, *_ in SITES.values():
            with self._attempt(f"garbage collection on {host}"):
                self._luc.luc(host, "image gc", timeout_s=HANG_S)

    def _invocations(self) -> dict[str, str]:
        spared = (it for it in self._luc.machines.values() if it.name not in CRASHING)
        return {f"{name} on {it.name}": now for it in spared for name, now in invocations(it).items()}

    def _read_back(self, vm: str) -> None:
        """A guest reads all its blocks when it boots."""
        sessions = self._luc.observer.ledger.sessions[vm]
        boots = len(sessions)
        self._luc.sh(RESIDENTS[vm], f"luc stop {vm}; luc start {vm}")
        self._luc.wait(lambda: len(sessions) > boots, f"the blocks of {vm}", timeout_s=HANG_S)
        self.counts[f"blocks that {vm} has read back"] += max(sessions[-1].found.values())
        self.counts[f"restarts of {vm} by faults"] += boots - 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=120.0, help="of histories, without the two rests")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--source", type=Path, help="a checkout whose sources replace the package's")
    parser.add_argument("--bed", default=f"t{os.getpid()}", help="the name of the machines' bed")
    parser.add_argument("--keep", action="store_true", help="leave the machines on, for a look")
    parser.add_argument("--report", type=Path, default=Path("build/soak"), help="a folder for the details")
    asked = parser.parse_args()
    bed = Bed(asked.bed, asked.source)
    if bed.folder.exists():
        sys.exit(f"the bed exists already: python tests/servers/machines.py --bed {bed.name} down")
    asked.report.mkdir(parents=True, exist_ok=True)
    try:
        bed.hide("shop", *SITES["shop"])
        findings = run_on(LoadedServers(bed, bed.up(5, with_package(newest_package()))), asked)
    finally:
        for machine in bed.machines():
            with suppress(OSError):
                (asked.report / f"{machine.name}.log").write_text(output_of(machine, "journalctl"))
        if not asked.keep:
            bed.down()
    sys.exit(1 if findings else 0)


def run_on(luc: LoadedServers, asked: argparse.Namespace) -> list[str]:
    luc.watch([*RESIDENTS, *VMS])
    with closing(luc.observer):
        set_up(luc)
        tour(luc)
        soak = Soak(luc, asked.seed, asked.report)
        try:
            soak.run(60 * asked.minutes)
        finally:
            for what, number in sorted(soak.counts.items()):
                print(f"{number:6}  {what}")
            for finding in soak.findings:
                print(f"FAILED {finding}")
    return soak.findings


if __name__ == "__main__":
    main()
