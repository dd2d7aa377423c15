"""Two hosts and a witness, with real members of etcd."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from msgspec.structs import replace

from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.agent import admin
from lucos.cluster import etcd, pki
from lucos.cluster.etcd.member import client_url, revoke, tls
from lucos.cluster.etcd.recovery import check_recovery, only_recovery
from lucos.cluster.join import host_detection, systemd
from lucos.cluster.renewal import renewer
from lucos.cluster.renewal.exchange import Exchange
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.errors import Refused, Unreachable
from lucos.control.roster import named
from lucos.control.supervisor import ControllerSupervisor
from lucos.overlay.members import WITNESS_TAG
from support.registry_hosts import Hosts
from support.waiting import until

pytestmark = pytest.mark.slow


def tell(folder, story, *, configured=True):
    """Without `configured`, the witness has lost the setting in its agent.toml."""

    async def main():
        async with AsyncExitStack() as stack:
            hosts = Hosts(folder)
            stack.push_async_callback(hosts.close)
            h1, h2, w = (hosts.add(name) for name in ("h1", "h2", "a-witness"))
            keyring = pki.create_keyring(folder / "keyring").read_bytes()
            for host in (h1, h2, w):
                (own := host.authority_key.with_name("keyring")).write_bytes(keyring)
                host.config = replace(host.config, security=replace(host.config.security, keyring=str(own)))
                host.node, host.files = host.name, KeyFiles(host.config.security)
            if configured:
                w.config = replace(w.config, agent=replace(w.config.agent, witness=True))
                w.tags = {WITNESS_TAG: "1"}
            await h1.begin()
            for host in (h1, h2, w):
                entry = named(host.files.certificate().public_key(), host.config.agent.listen)
                await h1.roster.claim(host.name, replace(entry, witness=host is w))
            await h1.put("ve/web", b"1")
            w.join(h1)
            h2.join(h1)
            await until(
                lambda: all(len(it.registry_supervisor.endpoints) == 3 for it in (h1, h2, w)), "three voters"
            )
            await story(h1, h2, w, stack)

    asyncio.run(main())


def url(host):
    return client_url(host.config.agent.listen)


def status(host):
    with suppress(EtcdFailed):
        return EtcdCluster([], tls(host.config), 2.0).status(url(host))


def test_any_one_may_be_lost_and_the_witness_does_not_stay_leader(tmp_path):
    async def story(h1, h2, w, _):
        await w.stop_agent()
        leader = next(host for host in (h1, h2, w) if status(host).leads)
        EtcdCluster([], tls(h1.config), 30.0).move_leader(url(leader), status(w).header.member_id)
        assert status(w).leads
        w.start_agent()
        await until(lambda: not status(w).leads, "another leader")

        for version, (lost, other) in enumerate([(h1, h2), (h2, h1), (w, h1)], 1):
            await lost.cut_power()
            assert await other.get("ve/web") == b"%d" % version
            assert (await other.put("ve/web", b"%d" % (version + 1), version)).ok
            lost.start_agent()
            await until(lambda back=lost: (now := status(back)) and now.leader, "its return")

        await h1.registry_supervisor.leave()
        await until(lambda: not w.keeps, "no vote for the witness of one host")
        assert await h2.get("ve/web") == b"4"
        assert h2.authority_key.exists()

    tell(tmp_path, story)


def test_the_hosts_with_the_ca_key_withhold_it_whatever_the_witness_is_configured_as(tmp_path):
    async def story(h1, h2, w, stack):
        assert not w.authority_key.exists()
        start_renewer(h1, stack)
        await w.roster.report(w.name, named(w.files.certificate().public_key(), w.config.agent.listen))
        used = h1.files.authorities().used
        assert await Exchange(h2, h2.files, h2.registry_supervisor.voters).fetch(used, ["h1"])
        with pytest.raises(Unreachable, match="is a witness, which gets no CA key"):
            await Exchange(w, w.files, w.registry_supervisor.voters).fetch(used, ["h1"])

    tell(tmp_path, story, configured=False)


def start_renewer(host, stack):
    part = renewer.Renewer(host, host.registry_supervisor, lambda *_: None, lambda *_: None)
    stack.push_async_callback(part.close)
    ControllerSupervisor(host, lambda *_: None).start(part)
    return part


def test_the_witness_follows_a_ca_rotation_and_revocations_without_the_key(tmp_path, monkeypatch):
    monkeypatch.setattr(renewer, "HURRIED_S", 3600.0)

    async def story(h1, h2, w, stack):
        old_ca, old_keyring = w.files.authorities().used, w.files.keyring()
        parts = [start_renewer(host, stack) for host in (h1, h2, w)]
        await parts[-1].ask(authority=True)
        await until(lambda: old_keyring.keys().isdisjoint(w.files.keyring()), "both rotations")
        assert w.files.authorities().signer_of(w.files.certificate()) not in ("", old_ca)
        assert not w.authority_key.exists()

        client = EtcdCluster([], tls(h2.config), 2.0)
        assert client.status(url(w))
        revoke(w.config, [f"{h2.files.certificate().serial_number:x}"])
        with pytest.raises(EtcdFailed):
            client.status(url(w))
        assert status(w)

    tell(tmp_path, story)


def test_recovery_needs_a_retired_witness_and_an_old_quorum_yields_when_it_meets_the_new(tmp_path):
    async def story(h1, h2, w, _):
        with pytest.raises(Refused, match="is a witness"):
            etcd.recover(w.config)
        await h2.cut_power()
        await w.cut_power()
        await h1.stop_agent()
        old = etcd.known(h1.config).id
        with pytest.raises(Refused, match="the witness a-witness may still run"):
            await asyncio.to_thread(etcd.recover, h1.config)
        assert etcd.known(h1.config).id == old

        # The administrator is wrong: both return, while h1 is unreachable.
        await asyncio.to_thread(etcd.recover, h1.config, witness_retired=True)
        h1.kill_etcd()
        h2.start_agent()
        w.start_agent()
        await until(lambda: h2.registry_supervisor._here and w.registry_supervisor._here, "the old quorum")
        assert (await h2.put("ve/later", b"2")).ok
        h1.start_agent()
        new = etcd.known(h1.config).id
        await until(lambda: etcd.known(h2.config).id == etcd.known(w.config).id == new, "one registry")
        copies = [etcd.member.replaced_file(host.config) for host in (h2, w)]
        assert any(b"ve/later" in copy.read_bytes() for copy in copies if copy.exists())
        assert await h2.get("ve/web") == b"1"

    tell(tmp_path, story)


def test_a_refused_recovery_leaves_the_agent_running(tmp_path, monkeypatch):
    async def refused(host, why):
        with monkeypatch.context() as patch, pytest.raises(Refused, match=why):
            await recover(patch, host)

    async def recover(patch, host):
        patch.setattr(host_detection, "check_root", lambda _: None)
        patch.setattr("lucos.control.config.load_config", lambda config: config)
        patch.setattr(systemd, "stop_agent", lambda: pytest.fail("the agent was stopped"))
        await asyncio.to_thread(admin.recover_registry, host.config, lambda: pytest.fail("it went on"))

    async def story(h1, h2, w, _):
        await refused(w, "is a witness")
        await h2.cut_power()
        await w.cut_power()
        await refused(h1, "may still run")
        await asyncio.to_thread(check_recovery, h1.config, witness_retired=True)
        with only_recovery(h1.config):
            await refused(h1, "is already running")

    tell(tmp_path, story)
