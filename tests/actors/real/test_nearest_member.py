"""Which member of the registry a host asks."""

import time
from contextlib import closing

import pytest

from lucos.actors.real.etcd.client import EtcdClient
from lucos.cluster.etcd import state_file
from lucos.control.config import AgentConfig, Identity, RegistryConfig
from lucos.lab.processes import wait_until
from lucos.overlay.members import Member, Status


def test_the_own_site_comes_first_also_after_a_restart(tmp_path):
    hosts = [
        Member("a", "a", 1, 1, "lyon", status=Status.DEAD),
        Member("c", "c", 1, 1, "tokyo", rtt_s=0.2),
        Member("d", "d", 1, 1, "paris", rtt_s=0.02),
        Member("e", "e", 1, 1, "lyon", rtt_s=0.03),
        Member("me", "me", 1, 1, "lyon"),
    ]
    urls = state_file.by_distance("me", {name: name for name in "abcde"}, {host.node: host for host in hosts})
    me = Identity(node="me", listen="127.0.0.1", state_dir=str(tmp_path))
    config = AgentConfig(me, registry=RegistryConfig(managed=True))
    state_file.remember(config, state_file.KnownRegistry("id", urls))
    assert state_file.endpoints_of(config) == [*"edcba"]


@pytest.mark.slow
def test_a_client_returns_to_the_nearest_member(etcd, monkeypatch):
    monkeypatch.setattr("lucos.actors.real.etcd.client.RETURN_S", 0.2, raising=False)
    with closing(EtcdClient(etcd.endpoints, None)) as client:

        def asked():
            answer = client.ask("/v3/kv/range", {"key": b"k"}, dict, time.monotonic() + 30.0, again=True)
            return answer["header"]["member_id"]

        nearest = asked()
        etcd.kill(etcd.names[0])
        assert asked() != nearest
        etcd.start(etcd.names[0])
        wait_until(lambda: asked() == nearest, 20.0, "a return to the nearest member")
