"""The daemon's controllers on three simulated hosts, through seeded crashes, partitions and defects."""

import asyncio
import random
import shutil
from functools import partial
from itertools import permutations

import pytest
from msgspec.structs import replace
from test_backup_operations import FILE, at_once, disk_service

from lucos.api import requests
from lucos.api.backups import OF_CLUSTER
from lucos.backups.control import service
from lucos.cluster import pki
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.record import read_renewal
from lucos.cluster.renewal.renewer import Renewer
from lucos.common.clock import unix_s
from lucos.control.config import Security
from lucos.control.roster import named
from lucos.model.ve.backup import Schedule
from lucos.monitoring.alerts.messages import COURIER, AlertsSent
from lucos.simulator import SimulatedCluster
from lucos.simulator.agent import SimulatedAgent
from lucos.simulator.invariants.cluster import Invariants

FAULTS = ("crash", "partition", "no quorum")


class History:
    def __init__(self, seed, folder):
        self.random, self.folder = random.Random(seed), folder
        self.luc = SimulatedCluster.small(seed, 3, disks_stay=True)
        self.luc.settle()
        self.invariants = Invariants(self.luc)
        self.agents = {name: SimulatedAgent(self.luc, name) for name in self.luc.names}
        self.first = self.agents["h1"]
        self.tasks, self.keyrings, self.events, self.security = {}, {}, [], {}
        self.notifications, self.possible = [], set()

    def create_keys(self, folder):
        ca, keyring = pki.create_authority(folder)[0], pki.create_keyring(folder / "keyring")
        for name in self.luc.names:
            pair = pki.issue_certificate(folder, name, ["192.0.2.1"])
            own = shutil.copy(keyring, folder / f"{name}.keyring")
            self.security[name] = Security(*map(str, (ca, *pair, own)))

    def start(self, agent):
        name = agent.node
        agent.runtime.share_loop(self.first.runtime)
        identity = replace(agent.config.agent, state_dir=str(self.folder / name))
        agent.config = replace(agent.config, agent=identity)
        agent.events.record = self.events.append
        agent.use_key_files(self.security[name], partial(self.use_keys, name))
        agent.runtime.register_port(COURIER, partial(self.notify, agent))
        self.agents[name], self.tasks[name] = agent, asyncio.create_task(agent.run_controllers())

    def use_keys(self, name, _secrets, keyring):
        """Invariant: each host accepts the gossip key of every other. A violation is a restart event."""
        self.keyrings[name] = keyring
        assert all(sender[0] in receiver for sender, receiver in permutations(self.keyrings.values(), 2))

    def notify(self, agent, message, sender):
        """Invariant: each alert has a cause, and alternates between firing and resolved."""
        for row in message.rows:
            alert = row.kind, row.subject
            assert alert in self.possible
            assert (row.state == "over") == (alert in self.firing()), (row, self.notifications)
            self.notifications.append((alert, row.state))
        agent.runtime.deliver(sender, AlertsSent(message.call_id), COURIER)

    def firing(self):
        return {alert for alert, state in dict(self.notifications).items() if state == "firing"}

    async def inject(self, fault, lasting):
        luc, name = self.luc, self.random.choice(self.luc.names)
        lost, no_quorum = ("host-lost", name), ("registry", "registry")
        alerts = {"crash": {lost}, "partition": {lost, no_quorum}, "no quorum": {no_quorum}}[fault]
        self.possible |= alerts
        if fault == "crash":
            self.tasks[name].cancel()
            luc.simulation.nodes[name].crash()
            await self.agents[name].journal.close()
        elif fault == "partition":
            luc.cut([name])
        else:
            luc.registry.unavailable = True
        await asyncio.sleep(self.random.uniform(5, 70))
        if lasting:
            await asyncio.sleep(150)
            assert alerts <= self.firing(), luc.simulation.failures
        luc.heal()
        luc.registry.unavailable = False
        if fault == "crash":
            luc.start_agent(name)
            self.start(SimulatedAgent(luc, name))
        await asyncio.sleep(self.random.uniform(0, 10))

    async def play(self):
        self.create_keys(self.folder)
        for name, agent in self.agents.items():
            self.start(agent)
            certificate = KeyFiles(self.security[name]).certificate()
            await agent.roster.hold(name, named(certificate.public_key(), "192.0.2.1", certificate))
        agent, started_s = self.first, unix_s()
        await agent.call(requests.AddReceiver("ops", "http://127.0.0.1/hook", test=False))
        await asyncio.sleep(5)
        await agent.call(requests.Run(file=FILE))
        await agent.call(requests.AddTarget("nas", str(self.folder / "nas")))
        await agent.call(requests.AddSchedule("prod", Schedule(keep_last=9)))
        (old_key,) = self.keyrings["h1"]
        agent.services[Renewer].step = partial(raise_once, agent.services[Renewer])
        await agent.services[Renewer].ask(authority=False)
        await asyncio.sleep(self.random.uniform(0.1, 12))
        lasting = self.random.choice(FAULTS)
        for fault in self.random.sample(FAULTS, len(FAULTS)):
            await self.inject(fault, fault == lasting)
        await asyncio.sleep(250)

        agent = self.agents["h1"]
        assert not self.luc.simulation.failures
        assert not self.firing()
        restarts = [(event.subject, event.text) for event in self.events if event.kind == "actor.restart"]
        assert restarts == [("key-renewal", "RuntimeError: injected")]
        assert sorted(row.name for row in await agent.call(requests.Backups())) == [OF_CLUSTER, "shop"]
        assert (await read_renewal(agent)).renewal.change is None
        (new_key,) = {key for keyring in self.keyrings.values() for key in keyring}
        assert new_key != old_key
        metered_s = sum(row.vm_hours for row in await agent.call(requests.Usage())) * 3600
        assert 100 < metered_s <= unix_s() - started_s + 5


async def raise_once(controller):
    del controller.step
    raise RuntimeError("injected")


@pytest.fixture(autouse=True)
def disks(monkeypatch):
    monkeypatch.setattr(service, "in_thread", at_once)
    monkeypatch.setattr(service, "ask_service", partial(disk_service, []))


def trace_of(seed, folder):
    history = History(seed, folder)
    history.first.run(history.play())
    events = [(event.time_s, event.node, event.kind, event.subject) for event in history.events]
    return events, history.luc.simulation.events_processed


@pytest.mark.parametrize("seed", range(1, 12))
@pytest.mark.slow
def test_controllers_finish_their_work_once_despite_faults(seed, tmp_path):
    trace_of(seed, tmp_path)


def test_the_same_seed_gives_the_same_history(tmp_path_factory):
    assert trace_of(0, tmp_path_factory.mktemp("first")) == trace_of(0, tmp_path_factory.mktemp("again"))
