"""A real gmond, on loopback and without multicast, tells the schedulers of a simulated LUC about load."""

import asyncio
import sysconfig
from contextlib import suppress

import pytest
from msgspec.structs import replace
from programs import PATIENCE_S, run, running

from lucos.actors import address
from lucos.actors.ports import VmSample
from lucos.common.errors import Unreachable
from lucos.control.config import Ganglia
from lucos.hypervisors.simulated import host
from lucos.lab.processes import wait_until
from lucos.model import Resources
from lucos.monitoring.ganglia import GangliaReader, check_ganglia, read_loads
from lucos.resources.messages import HOST
from lucos.simulator import SimulatedCluster
from support.ports import free_port

CONFIGURATION = """
globals { daemonize = no  setuid = no  override_hostname = "shop.own"  send_metadata_interval = 1 }
cluster { name = "luc" }
udp_send_channel { host = 127.0.0.1  port = PORT }
udp_recv_channel { bind = 127.0.0.1  port = PORT }
tcp_accept_channel { bind = 127.0.0.1  port = PORT }
modules {
  module { name = "core_metrics" }
  module { name = "cpu_module"  path = "/usr/lib/ARCH/ganglia/modcpu.so" }
}
collection_group {
  collect_every = 1  time_threshold = 1  metric { name = "cpu_idle" }  metric { name = "cpu_wio" }
}
"""


@pytest.fixture
def gmond(tmp_path):
    source, file = Ganglia("127.0.0.1", free_port()), tmp_path / "gmond.conf"
    architecture = sysconfig.get_config_var("MULTIARCH")
    file.write_text(CONFIGURATION.replace("PORT", str(source.port)).replace("ARCH", architecture))
    assert "Connection refused" in check_ganglia(source)[0].text
    with running("gmond", "--conf", file):
        wait_for(source, "shop.own")
        yield source, file


def wait_for(source, *names):
    def reported():
        with suppress(Unreachable):
            return read_loads(source).keys() >= {*names}

    wait_until(reported, PATIENCE_S, f"the reports of {names}", 0.5)


async def first_loads(source):
    told = []
    await GangliaReader(source, told.append).step()
    return told[0]


def test_vms_move_for_the_load_that_gmond_reports(gmond, monkeypatch):
    source, file = gmond
    assert "shop.own" in check_ganglia(source)[0].text
    # As libvirt, which has only counters.
    monkeypatch.setattr(host, "VmSample", lambda *fields: replace(VmSample(*fields), wanted_pct=-1.0))
    luc, vms = SimulatedCluster.small(1, 2, capacity=Resources(150.0, 4096.0)), ("shop.a", "shop.b")
    luc.settle()
    for number, vm in enumerate(vms, 2):
        luc.boot(vm, "h1", 5.0)
        report = ("--name", "cpu_idle", "--value", "10", "--type", "float", "--tmax", "150")
        run("gmetric", "--conf", file, *report, "--spoof", f"127.0.0.{number}:{vm}")
    wait_for(source, *vms)
    luc.simulation.run(luc.simulation.now_s + 60)
    assert {*map(luc.fleet.where, vms)} == {"h1"}

    loads = asyncio.run(first_loads(source))
    assert [loads.busy[vm] for vm in vms] == [0.9, 0.9]
    luc.simulation.transmit("h1", "test", address("h1", HOST), loads)
    luc.simulation.run(luc.simulation.now_s + 30)
    assert {*map(luc.fleet.where, vms)} == {"h1", "h2"}
