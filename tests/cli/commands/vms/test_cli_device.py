"""luc device, with the real operations."""

import json

import pytest

from lucos.common.errors import LucError
from lucos.hosts.devices import DEVICES, DeviceMonitor
from lucos.hypervisors.devices.assignment import HostDevices
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.devices.sysfs import GPU, Sysfs
from support.simulated_agent import SimulatedAgent


class Driver(Sysfs):
    async def on_devices(self, call):
        return call(HostDevices(self.root, self.root), dict)


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    agent = SimulatedAgent(tmp_path / "agent.sock", SchedulerSettings())
    drivers, others = {name: Driver(tmp_path / name) for name in ("h1", "h2")}, agent.runtime.ask

    async def ask(to, question, timeout_s):
        host, _, port = to.partition("/")
        if port == DEVICES:
            try:
                return await DeviceMonitor(agent, drivers[host])._answer(question(1), "")
            except LucError as error:
                return question(1).error_reply(error)
        return await others(to, question, timeout_s)

    monkeypatch.setattr(agent.runtime, "ask", ask)
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    yield drivers
    agent.close()


def test_all_hosts_are_checked_before_one_changes(hosts, luc):
    def classes():
        return [row["device_class"] for row in json.loads(luc("device", "ls", "-o", "json").out)]

    hosts["h1"].pci("01:00.0", GPU, 1)
    (hosts["h2"].pci("02:00.0", GPU, 1) / "reset").unlink()
    for words, why in {
        f"add a100 {GPU}": "h2: 0000:02:00.0 cannot be reset",
        "add a100 01:00.0": "add --host",
        f"add a100 {GPU} 02:00.0 --host h1": "no device 02:00.0 on h1",
        "add a100 ../x": "an address or a model",
        f"add A100 {GPU}": "beginning with a letter",
        "ls a100": "device class",
        "rm a100": "no device is in the class a100",
    }.items():
        assert why in luc("device", *words.split()).err
    assert classes() == ["", ""]
    assert luc("device", "add", "a100", GPU.upper(), "--allow-no-reset").out.count("free") == 2
    luc("device", "rm", "a100", "01:00.0", "--host", "h1")
    assert classes() == ["", "a100"]
    luc("device", "rm", "a100")
    assert classes() == ["", ""]
