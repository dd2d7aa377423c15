"""`luc host readdress` with real etcd members on loopback. tests/servers has whole hosts."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from msgspec.structs import replace

from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.agent import direct_calls, readdress
from lucos.cluster import pki
from lucos.cluster.etcd import member
from lucos.cluster.join.revocation import Exclusion
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.common.errors import LucError, Refused, Unreachable
from lucos.control.config import AgentConfig, Identity, dump_config, load_config
from lucos.control.roster import named
from lucos.hosts import calls
from lucos.hosts.address_change import AddressWatcher, check_addresses
from support import registry_hosts
from support.etcd_members import address
from support.registry_hosts import Hosts
from support.waiting import until

HOSTS = {"h1": "192.0.2.1", "h2": "192.0.2.2"}


@pytest.mark.parametrize(
    ("typed", "said"),
    [
        ("192.0.2.7/24", "not an address"),
        ("0.0.0.0", "not an address"),
        ("192.0.2.7 h1=192.0.2.8", "two addresses"),
        ("192.0.2.2", "the address of h2"),
        ("h2=192.0.2.1", "another host"),
        ("h9=192.0.2.9", "h9"),
        ("127.0.0.1", "could not reach"),
        ("2001:db8::1", "could not reach"),
    ],
)
def test_bad_addresses_are_refused(typed, said):
    config = AgentConfig(Identity("h1", HOSTS["h1"]))
    with pytest.raises(LucError, match=said):
        readdress.check_change(
            config, readdress.read_arguments(Path(), config, typed.split(), None, None), HOSTS
        )


def tell(folder, story, count):
    async def main():
        cluster = Hosts(folder)
        try:
            first, *others = hosts = [cluster.add(f"h{number + 1}") for number in range(count)]
            await first.begin()
            for host in others:
                host.join(first)
            await until(
                lambda: all(len(host.registry_supervisor.endpoints) == count for host in hosts), "all voters"
            )
            await story(cluster, *hosts)
        finally:
            await cluster.close()

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_a_voter_keeps_its_member_through_interruptions_at_every_step(tmp_path, monkeypatch, count):
    def interrupted(*_):
        raise InterruptedError

    def members(host):
        cluster = EtcdCluster([member.client_url(host.config.agent.listen)], member.tls(host.config), 60)
        return {each.id: each.peer_urls[0] for each in cluster.members()}

    async def story(_cluster, h1, *others):
        await h1.put("ve/web", b"1")
        before, file, new = await asyncio.to_thread(members, h1), tmp_path / "agent.toml", address(3)
        config = replace(h1.config, agent=replace(h1.config.agent, socket=str(tmp_path / "none.sock")))
        file.write_text(f"# rack 7\n{dump_config(config)}")
        await h1.stop_agent()
        for step in ("_write_files", "_write_configuration", "_update_members", "_restart_services"):
            with monkeypatch.context() as patch, pytest.raises(InterruptedError):  # noqa: PT012
                patch.setattr(readdress._Move, step, interrupted)
                await asyncio.to_thread(readdress.readdress, file, [new])
            with pytest.raises(Refused, match="not finished"):
                readdress.cancel(file)
        await asyncio.to_thread(readdress.readdress, file)
        h1.config = load_config(file)
        check_addresses(h1.config)
        h1.start_agent()
        after = await asyncio.to_thread(members, h1)
        assert after.keys() == before.keys()
        assert member.peer_url(new) in after.values()
        assert pki.names_of(KeyFiles(config.security).certificate()) == ("h1", new)
        assert file.read_text().startswith("# rack 7\n")
        for host in others[:1]:
            await host.cut_power()
        assert await h1.get("ve/web") == b"1"

    tell(tmp_path, story, count)


@pytest.mark.slow
def test_a_voter_certifies_only_a_members_own_key_at_a_free_address(tmp_path):
    async def story(cluster, h1):
        def certify(caller, at):
            return direct_calls._certify(h1, caller, calls.Certify(files.secrets().certificate, (at,)))

        h1.services.add(SimpleNamespace(objection=lambda _: ""), Exclusion)
        files = KeyFiles(cluster.add("h2").config.security)
        old = files.certificate()
        with pytest.raises(Refused):
            await certify("h2", "192.0.2.7")
        for node, at in HOSTS.items():
            await h1.roster.hold(node, named(old.public_key(), at, old))
        for caller, at in (("h1", "192.0.2.7"), ("h2", HOSTS["h1"])):
            with pytest.raises(LucError, match="h1"):
                await certify(caller, at)
        new = x509.load_pem_x509_certificate(await certify("h2", "192.0.2.7"))
        assert (new.public_key(), pki.issued_s(new)) == (old.public_key(), pki.issued_s(old))
        assert f"{new.serial_number:x}" in (await h1.roster.hosts())["h2"].serials

    tell(tmp_path, story, 1)


@pytest.mark.slow
@pytest.mark.parametrize(("story", "count"), [("renumber_all", "3"), ("remove_the_old_address", "1")])
def test_with_addresses_of_an_interface(tmp_path, story, count):
    """In a network namespace, because etcd uses no proxy for loopback addresses."""
    if subprocess.run(["unshare", "-rn", "true"], check=False).returncode:
        pytest.skip("needs network namespaces")
    script = (
        "set -e; ip link set lo up; ip link add nic up type bridge; "
        'for n in 99 1 2 3 11 12 13; do ip address add 192.0.2.$n/24 dev nic; done; exec "$@"'
    )
    command = ["unshare", "-rn", "sh", "-c", script, "sh", sys.executable, __file__, tmp_path, story, count]
    subprocess.run(command, check=True, env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)})


async def renumber_all(cluster, h1, h2, h3):
    async def renumber(host):
        file, me = cluster.folder / f"{host.name}.toml", host.config.agent
        file.write_text(dump_config(replace(host.config, agent=replace(me, socket=f"{file}.sock"))))
        try:
            await asyncio.to_thread(readdress.readdress, file, [f"h{n}=192.0.2.1{n}" for n in (1, 2, 3)])
        finally:
            host.config = load_config(file)
            host.start_agent()

    await h1.put("ve/web", b"1")
    await h2.cut_power()
    await h1.get("ve/web")
    await h1.put("ve/web", b"h2 lacks this", 1)
    for host in (h1, h3):
        await host.cut_power()
    with pytest.raises(Unreachable, match="waits for a quorum"):
        await renumber(h1)
    for host in (h2, h3):
        await renumber(host)
    await until(lambda: "ve/web" in h3.copy(), "the third voter")
    await h1.cut_power()
    assert await h2.get("ve/web") == b"h2 lacks this"
    assert "PROXY" not in member.service(h2.config).environment.read_text()
    assert not [text for host in (h1, h2, h3) for text in host.news if "no longer" in text]


async def remove_the_old_address(_cluster, h1):
    await h1.put("ve/web", b"1")
    watcher = AddressWatcher(h1.config)
    Path("/proc/sys/net/ipv4/conf/nic/promote_secondaries").write_text("1")
    subprocess.run(["ip", "address", "del", "192.0.2.99/24", "dev", "nic"], check=True)
    await watcher.step()
    assert await h1.get("ve/web") == b"1"


if __name__ == "__main__":
    registry_hosts.address = lambda number: f"192.0.2.{number + 1}"
    tell(Path(sys.argv[1]), globals()[sys.argv[2]], int(sys.argv[3]))
