"""What VMs may use of a machine, by what [host] says."""

from __future__ import annotations

import pytest

from lucos.agent.host_settings import capacity
from lucos.control.config import Host
from lucos.model import Resources

MACHINE = Resources(800.0, 16384.0)


@pytest.mark.parametrize(
    ("host", "most", "room"),
    [
        (Host(), Resources(800.0, 15360.0), Resources(800.0, 15360.0)),
        (Host(reserve_mib=4096), Resources(800.0, 12288.0), Resources(800.0, 12288.0)),
        (Host(reserve_mib=99999), Resources(800.0, 8192.0), Resources(800.0, 8192.0)),
        # Said by the administrator: as it is, as long as others leave it.
        (Host(cpus=2, memory_mib=4096), Resources(200.0, 4096.0), MACHINE),
        (Host(cpus=16, memory_mib=32768), Resources(1600.0, 32768.0), Resources(1600.0, 32768.0)),
    ],
)
def test_capacity(host: Host, most: Resources, room: Resources) -> None:
    assert capacity(host, MACHINE) == (most, room)
