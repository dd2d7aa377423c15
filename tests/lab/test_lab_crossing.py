"""A real guest writes while it migrates to an autonomous site and back. `-s` prints its pauses."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import Refused
from lucos.common.retries import Attempts
from lucos.lab import lab_cut, lab_down, lab_heal, lab_up
from lucos.lab.campaign.observer import Observer
from lucos.lab.host import guest_pids
from lucos.lab.processes import wait_until
from lucos.lab.record import read_record
from lucos.model.vefile import VeFile

pytestmark = [pytest.mark.lab, pytest.mark.slow]

PATIENCE_S = 120.0
FILE = """[ve]
name = "{name}"
image = "mini"
durability = "replicated"
[cloud-init]
[reliability]
restart = "on-failure"
[[vm]]
name = "db"
workload = "tick+blocks"
[[disk]]
name = "{name}d"
vm = "db"
size_gib = 1
"""


class Story:
    def __init__(self, name):
        self.record, self.vm = read_record(name), f"{name}.db"
        self.observer = Observer(self.record.consoles, [self.vm])
        self.close = self.observer.close

    def call(self, host, request):
        return Client(str(host.agent_socket)).call(request, answer_timeout_s=PATIENCE_S)

    def migrate(self, source, site):
        for _ in Attempts(2.0, PATIENCE_S):
            try:
                return self.call(source, requests.Migrate(self.vm, site))
            except Refused as error:
                if "not finished" not in error.message and "is migrating" not in error.message:
                    raise
        pytest.fail("the last migration does not end")

    def writer(self, site):
        """Wait until the guest flushes both disks in that site. Returns its host."""
        since_s, ledger = time.time(), self.observer.ledger

        def sites():
            latest = map(ledger.latest, [*ledger.sessions])
            return [self.record.host(it.host).site for it in latest if it.last_s > since_s]

        wait_until(lambda: sites() == [site, site], PATIENCE_S, f"flushes in {site}", 0.2)
        return self.record.host(ledger.latest(self.vm).host)

    def replicas(self, host):
        return self.call(host, requests.Info(self.vm)).facts.get("replicated to", "")

    def cross(self, source, site):
        began_s = time.time()
        outcome = self.migrate(source, site)
        assert outcome.ok, outcome
        target = self.writer(site)
        gap_s = self.observer.tick_gap_s(self.vm, began_s)
        print(f"{site}: {outcome.duration_s:.1f} s, pause {outcome.downtime_ms:.0f} ms, gap {gap_s:.2f} s")
        wait_until(lambda: not guest_pids(source), PATIENCE_S, "the end of the source's QEMU", 0.2)
        return target


def sends_memory(host):
    return any('"begun":true' in it.read_text() for it in host.root_dir.glob("var/lib/luc/saved/*.crossing"))


def test_a_guest_keeps_every_write_through_two_migrations_and_a_cut():
    name = f"x{os.getpid()}"
    with ExitStack() as stack:
        stack.callback(lab_down, name)
        lab_up(name, nodes=3, sites=2, cpus=1.0, rtt_ms=100.0, autonomous=("s2",))
        story = stack.enter_context(closing(Story(name)))
        first, observer = story.record.hosts[0], story.observer
        story.call(first, requests.Run(file=VeFile(FILE.format(name=name))))
        home = story.writer("s1")
        boot = observer.last(story.vm).boot
        story.call(home, requests.SiteLogin((first.cell_dir / "admin-token").read_text()))

        away = story.cross(home, "s2")
        story.call(away, requests.SiteLogin((first.cell_dir / "admin-token").read_text()))

        with ThreadPoolExecutor(1) as thread:
            attempt = thread.submit(story.migrate, away, "s1")
            wait_until(lambda: attempt.done() or sends_memory(away), PATIENCE_S, "the memory transfer")
            lab_cut(name, ["s2"])
            story.call(away, requests.Migrate(story.vm, away.name))  # else it waits for minutes
            assert not attempt.result().ok
        story.writer("s2")
        lab_heal(name)

        home = story.cross(away, "s1")
        assert observer.last(story.vm).boot == boot
        (other,) = (host for host in story.record.cell_of(home) if host != home)
        wait_until(lambda: story.replicas(home).startswith(other.name), PATIENCE_S, "a replica", 2.0)

        # The replica becomes the disk, and the guest reads all its blocks when it boots.
        assert (outcome := story.migrate(home, other.name)).ok, outcome
        story.call(home, requests.Reboot(story.vm, hard=True))
        sessions = observer.ledger.sessions.values()
        wait_until(lambda: [*map(len, sessions)] == [2, 2], PATIENCE_S, "the next boot", 0.2)
        assert (observer.ran_twice, observer.ledger.damaged, observer.ledger.setbacks()) == ([], [], [])
