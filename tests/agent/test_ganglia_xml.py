"""What a host makes of gmond's XML. tests/integrations has a real gmond."""

import socket
import threading
from contextlib import suppress

import pytest

from lucos.actors.ports import VmSample
from lucos.common.errors import Unreachable
from lucos.control.config import Ganglia
from lucos.model import VmSpec, VmState
from lucos.monitoring import ganglia
from lucos.resources.load.demand import DemandTracker, GuestLoads


def read(xml, monkeypatch):
    def serve():
        with suppress(OSError), listener.accept()[0] as line:
            line.sendall(xml.encode("latin-1"))

    monkeypatch.setattr(ganglia, "READ_S", 60.0)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60.0)
        thread = threading.Thread(target=serve)
        thread.start()
        try:
            return ganglia.read_loads(Ganglia(*listener.getsockname()))
        finally:
            thread.join()


def host(name, age_s=5, **pct):
    metrics = "".join(f'<METRIC NAME="{key}" VAL="{it}" TN="{age_s}" TMAX="90"/>' for key, it in pct.items())
    return f'<HOST NAME="{name}">{metrics}</HOST>'


def test_only_fresh_numbers_count(monkeypatch):
    hosts = (
        host("Shop.DB", cpu_idle=15, cpu_wio=10, cpu_user=1),
        host("müller", cpu_idle=-400),
        host("old", 181, cpu_idle=0),
        host("odd", cpu_idle="nan"),
        host("word", cpu_idle="much"),
        host("half", cpu_wio=3),
    )
    xml = f'<?xml version="1.0" encoding="ISO-8859-1"?><GANGLIA_XML>{"".join(hosts)}</GANGLIA_XML>'
    assert read(xml, monkeypatch) == {"shop.db": 0.75, "müller": 1.0}


@pytest.mark.parametrize(
    ("xml", "why"),
    [
        (f"<GANGLIA_XML>{host('a', cpu_idle=0)}", "no element found"),
        ("<html/>", "not that of a gmond"),
        ('<!DOCTYPE a [<!ENTITY b "c">]><GANGLIA_XML/>', "declares entities"),
        ("<GANGLIA_XML>" + " " * (2 << 20), "larger than 1 MiB"),
    ],
    ids=["cut off", "other", "entities", "large"],
)
def test_other_answers_are_refused_whole(xml, why, monkeypatch):
    monkeypatch.setattr(ganglia, "XML_BYTES_MAX", 1 << 20)
    with pytest.raises(Unreachable, match=why):
        read(xml, monkeypatch)


def test_a_report_replaces_the_counters_while_it_is_valid():
    demands, spec = DemandTracker(smoothing=1.0), VmSpec("shop.db", "shop", "mini", cpu=4)
    demands.reported(GuestLoads({"shop.db": 0.75}, 30.0), 0.0)
    found = []
    for time_s in (0.0, 20.0, 40.0):
        demands.update((VmSample(spec, VmState.RUNNING, cpu_time_s=time_s / 2),), time_s)
        found.append(demands.of("shop.db", time_s))
    assert found[1:] == [(300.0, 50.0), (50.0, 50.0)]
