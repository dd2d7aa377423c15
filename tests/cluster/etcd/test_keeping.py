"""A LUC keeps its registry by itself, on real members of etcd: hosts come, lose power, and leave for good."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest
from cryptography import x509
from msgspec.structs import replace

from lucos.actors.ports import RegistryDelete, RegistryPut
from lucos.actors.real.etcd.client import EtcdClient, EtcdFailed
from lucos.actors.real.etcd.cluster import EtcdCluster
from lucos.actors.real.etcd.registry import EtcdRecords
from lucos.cluster import etcd
from lucos.cluster.etcd import recovery
from lucos.cluster.etcd.health import voters_answering
from lucos.cluster.etcd.identity import Identity
from lucos.cluster.etcd.member import client_url, tls
from lucos.cluster.etcd.member import records as records_of
from lucos.cluster.etcd.member_changes import KeepRegistry
from lucos.cluster.pki import issue_certificate
from lucos.common.errors import Refused
from lucos.control.config import RegistryConfig
from lucos.monitoring.doctor.probes import RedundancyProbe
from support.etcd_members import address
from support.registry_hosts import Host, Hosts
from support.waiting import until


def tell(folder: Path, story: Callable[[Hosts], Awaitable[None]]) -> None:
    async def main() -> None:
        hosts = Hosts(folder)
        try:
            await story(hosts)
        finally:
            await hosts.close()

    asyncio.run(main())


def test_three_hosts_keep_the_registry_and_one_may_be_lost(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        h1, h2, h3, h4 = (luc.add(name) for name in ("h1", "h2", "h3", "h4"))
        await h1.begin()
        await h1.put("ve/web", b"1")
        h2.join(h1)
        assert await h2.get("ve/web") == b"1"
        h3.join(h1)
        await until(lambda: len(h3.registry_supervisor.endpoints) == 3, "three members")
        assert h2.authority_key.read_bytes() == h1.authority_key.read_bytes()

        await h1.cut_power()
        assert await h2.get("ve/web") == b"1"
        assert (await h3.put("ve/web", b"2", 1)).ok

        h4.join(h2)
        await h4.registry_supervisor.remove("h1")
        await until(lambda: h4.keeps, "a host in its place")
        await until(lambda: len(h2.registry_supervisor.endpoints) == 3, "three members")

    tell(tmp_path, story)


def test_the_second_host_may_type_luc_join_again(tmp_path: Path) -> None:
    """Its member has no vote, and refuses the write by which others show that they work."""

    async def story(luc: Hosts) -> None:
        h1, h2 = luc.add("h1"), luc.add("h2")
        await h1.begin()
        h2.join(h1)
        await until(lambda: h2.keeps, "a copy on h2")
        await asyncio.to_thread(etcd.begin, h2.config)
        assert (await h2.put("ve/web", b"1")).ok

    tell(tmp_path, story)


@pytest.mark.slow
def test_who_leaves_gets_no_seat_back_while_it_still_runs(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        h1, h2, h3 = (luc.add(name) for name in ("h1", "h2", "h3"))
        await h1.begin()
        h2.join(h1)
        h3.join(h1)
        await until(lambda: len(h1.registry_supervisor.endpoints) == 3, "three members")
        await h3.registry_supervisor.leave()
        await until(lambda: len(h1.registry_supervisor.endpoints) == 1, "one member for the two that stay")
        await until(lambda: not h3.keeps, "h3 without its member")

    tell(tmp_path, story)


def test_a_host_that_goes_before_it_starts_its_member_holds_nobody_up(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        h1, h2, h3 = (luc.add(name) for name in ("h1", "h2", "h3"))
        await h1.begin()
        h2.join(h1)
        unanswered = []
        h2.runtime.arrive = lambda *frame: unanswered.extend(map(type, frame))
        await until(lambda: KeepRegistry in unanswered, "the request to start a member")
        await h2.stop_agent()
        h3.join(h1)
        await until(h3.authority_key.exists, "h3 with the authority's key")
        assert not [text for text in h1.news if "did not answer" in text]

    tell(tmp_path, story)


async def revoke(host: Host, *serials: str) -> None:
    """As soon as its keeper is not at the member itself, which it asks to be called again for."""
    await until(lambda: not host.registry_supervisor.changing.locked(), "a keeper that has time")
    await host.registry_supervisor.revoke(serials)


def test_the_certificate_of_a_removed_host_opens_no_member(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        h1, removed = luc.add("h1"), luc.add("h2")
        await h1.begin()
        await h1.put("ve/web", b"1")
        place = client_url(h1.config.agent.listen)

        def enter() -> int:
            return len(EtcdCluster([place], tls(removed.config), 2.0).members())

        assert await asyncio.to_thread(enter) == 1
        certificate = x509.load_pem_x509_certificate(Path(removed.config.security.certificate).read_bytes())
        await revoke(h1, f"{certificate.serial_number:x}")
        with pytest.raises(EtcdFailed):
            await asyncio.to_thread(enter)
        assert await h1.get("ve/web") == b"1"

        # A member that an older release started has no list; it reads one from its next start on.
        environment = Path(h1.config.agent.state_dir) / "etcd.env"
        options = environment.read_text()
        environment.write_text("".join(line for line in options.splitlines(True) if "CRL" not in line))
        await revoke(h1)
        assert sorted(environment.read_text().splitlines()) == sorted(options.splitlines())
        assert await asyncio.to_thread(enter) == 1

    tell(tmp_path, story)


def test_the_only_keeper_of_two_hosts_hands_the_registry_over_when_it_leaves(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        h1, h2 = luc.add("h1"), luc.add("h2")
        await h1.begin()
        await h1.put("ve/web", b"1")
        h2.join(h1)
        assert not h2.keeps
        await h1.registry_supervisor.leave()
        await until(lambda: not h1.authority_key.exists(), "h1 without the authority's key")
        await h1.stop_agent()
        etcd.end(h1.config)
        assert h2.authority_key.exists()
        assert await h2.get("ve/web") == b"1"
        assert (await h2.put("ve/web", b"2", 1)).ok

    tell(tmp_path, story)


def test_a_write_that_a_learner_refuses_goes_to_the_next_member(tmp_path: Path) -> None:
    """When one of three hosts leaves, another becomes a learner, and still asks its own member first."""

    async def story(luc: Hosts) -> None:
        h1, h2 = luc.add("h1"), luc.add("h2")
        await h1.begin()
        await h1.put("ve/web", b"1")
        h2.join(h1)
        await until(lambda: "ve/web" in h2.copy(), "a copy on h2")
        learner_first = [client_url(host.config.agent.listen) for host in (h2, h1)]
        with closing(EtcdRecords(EtcdClient(learner_first, tls(h2.config)))) as records:
            put = RegistryPut(0, "ve/web", b"2", 1)
            reply = await asyncio.to_thread(records.answer, put, time.monotonic() + 30.0)
        assert (reply.ok, reply.error) == (True, "")
        assert await h1.get("ve/web") == b"2"

    tell(tmp_path, story)


def test_hosts_with_files_of_their_own_do_not_become_one_cluster(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        paths = [str(tmp_path / f"{name}.db") for name in ("h1", "h2")]
        h1, h2 = (luc.add(Path(path).stem, RegistryConfig(path)) for path in paths)
        h3 = luc.add("h3", RegistryConfig(paths[0]))
        h1.start_agent()
        await h1.put("registry", Identity("1-older").encode())
        h3.start_agent()
        h2.start_agent()
        await until(lambda: h2.refusal is not None, "the end of h2")
        assert h2.refusal is not None
        assert "h2.db" in h2.refusal.message
        assert "h1.db" in h2.refusal.message
        assert "luc cluster invite on h" in h2.refusal.hint
        assert h1.refusal is h3.refusal is None, "they share a file, as hosts of one machine may"

    tell(tmp_path, story)


def test_a_host_that_meets_a_registry_while_it_is_recovered_follows_it_then(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """For a moment it has no records at all."""

    async def story(luc: Hosts) -> None:
        h1, h2 = luc.add("h1"), luc.add("h2")
        await h1.begin()
        old = etcd.known(h1.config).id
        await h1.stop_agent()
        records = records_of(h1.config)
        records.answer(RegistryDelete(1, "registry", 1), time.monotonic() + 10.0)
        caplog.set_level("INFO", "lucos.registry")
        h2.join(h1)
        await until(lambda: "is being recovered" in caplog.text, "h2 at the empty registry")
        recovered = Identity("2-new", before=(old,)).encode()
        records.answer(RegistryPut(2, "registry", recovered, 0), time.monotonic() + 10.0)
        records.close()
        await until(lambda: etcd.known(h2.config).id == "2-new", "h2 at the recovered registry")

    tell(tmp_path, story)


def test_a_registry_in_a_file_grows_into_one_for_several_hosts(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        h1, h2 = luc.add("h1", RegistryConfig(str(tmp_path / "registry.db"))), luc.add("h2")
        h1.start_agent()
        for number in range(30):
            await h1.put(f"ve/{number}", b"%d" % number)
        await h1.stop_agent()
        h1.config = await asyncio.to_thread(etcd.grow, h1.config)
        assert h1.config.registry.managed
        assert etcd.grow(h1.config) is h1.config
        h1.start_agent()
        h2.join(h1)
        assert await h2.get("ve/29") == b"29"
        assert (await h2.put("ve/0", b"changed", 1)).ok

    tell(tmp_path, story)


def test_a_registry_that_is_full_makes_room_by_itself(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.actors.real.etcd.member.QUOTA_BYTES", 16 * 2**20)

    async def story(luc: Hosts) -> None:
        h1 = luc.add("h1")
        await h1.begin()
        version = 0
        with suppress(AssertionError):
            while version < 40:
                await h1.put("ve/web", bytes(2**20), version)
                version += 1
        assert version < 40, "it was never full"
        await until(lambda: any("full" in news for news in h1.news), "room")
        try:
            await h1.put("ve/new", b"small")
        except AssertionError:  # etcd raises its alarm after it refuses a write, so also after the relief
            await until(lambda: sum("full" in news for news in h1.news) > 1, "room again")
            await h1.put("ve/new", b"small")
        assert await h1.get("ve/new") == b"small"
        found = await asyncio.to_thread(etcd.health, h1.config)
        assert found.works
        assert found.members[0].size_mib < 16

    tell(tmp_path, story)


@pytest.mark.slow
def test_one_host_goes_on_when_most_that_kept_the_registry_are_gone(tmp_path: Path) -> None:
    """And those that come back all the same do not begin a second cluster."""

    async def story(luc: Hosts) -> None:
        h1, h2, h3, h4 = (luc.add(name) for name in ("h1", "h2", "h3", "h4"))
        await h1.begin()
        for other in (h2, h3):
            other.join(h1)
        await until(lambda: len(h1.registry_supervisor.endpoints) == 3, "three members")
        await h1.put("ve/web", b"1")
        names = {host.config.agent.listen: host.config.agent.node for host in (h1, h2, h3)}
        one_endpoint = replace(h1.config.registry, managed=False, etcd=(h1.registry_supervisor.endpoints[0],))
        external = replace(h1.config, registry=one_endpoint)
        for config in (h1.config, external):
            assert sorted(await asyncio.to_thread(voters_answering, config, names, 30.0)) == [
                "h1",
                "h2",
                "h3",
            ]
        names.popitem()
        assert await asyncio.to_thread(voters_answering, external, names, 30.0) == {}
        h4.join(h1)
        with pytest.raises(Refused, match="works"):
            await asyncio.to_thread(etcd.recover, h1.config)
        with pytest.raises(Refused, match="no copy"):
            etcd.recover(h4.config)

        for other in (h2, h3):
            await other.cut_power()
        found = await asyncio.to_thread(etcd.health, h1.config)
        assert not found.works
        assert "luc cluster recover on h1" in found.problems[-1].command
        await h1.stop_agent()
        await asyncio.to_thread(etcd.recover, h1.config)
        h1.start_agent()
        assert (await h1.put("ve/web", b"2", 1)).ok
        await until(
            lambda: h4.registry_supervisor.endpoints == h1.registry_supervisor.endpoints,
            "h4 knows who keeps the registry",
        )
        assert await h4.get("ve/web") == b"2"

        h2.start_agent()
        h3.start_agent()
        await until(lambda: etcd.known(h2.config).id == etcd.known(h1.config).id, "h2 takes part")
        await until(lambda: etcd.known(h3.config).id == etcd.known(h1.config).id, "h3 takes part")
        assert await h2.get("ve/web") == b"2"
        assert not any(host.refusal for host in luc.by_name.values())

    tell(tmp_path, story)


def test_running_hosts_reach_a_recovered_registry_only_when_it_is_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would miss records, and their writes would fail the recovery."""

    async def story(luc: Hosts) -> None:
        h1, h2 = luc.add("h1"), luc.add("h2")
        await h1.begin()
        await h1.put("ve/web", b"1")
        h2.join(h1)
        await until(lambda: "ve/web" in h2.copy(), "a copy on h2")
        await h1.cut_power()
        await h2.stop_agent()
        config = replace(h2.config, agent=replace(h2.config.agent, socket=str(tmp_path / "none.sock")))
        replies, fill = [], recovery.fill

        def write_as_another_host() -> None:
            with closing(EtcdRecords(EtcdClient([client_url(config.agent.listen)], tls(h1.config)))) as other:
                replies.append(other.answer(RegistryPut(1, "ve/web", b"2", 0), time.monotonic() + 1.0))

        def disturbed(*arguments) -> None:
            write_as_another_host()
            fill(*arguments)
            write_as_another_host()
            if len(replies) == 2:
                raise InterruptedError

        monkeypatch.setattr(recovery, "fill", disturbed)
        with pytest.raises(InterruptedError):
            await asyncio.to_thread(etcd.recover, config)
        await asyncio.to_thread(write_as_another_host)
        await asyncio.to_thread(etcd.recover, config)
        assert [bool(reply.error) for reply in replies] == [True] * 5

        await asyncio.to_thread(write_as_another_host)
        assert [record.value for record in replies[-1].records] == [b"1"]

    tell(tmp_path, story)


def test_the_second_of_two_hosts_can_go_on_without_the_first(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        h1, h2 = luc.add("h1"), luc.add("h2")
        await h1.begin()
        await h1.put("ve/web", b"1")
        h2.join(h1)
        large = b"2" * 2_000_000  # etcd holds it compressed
        await h1.put("ve/db", large)
        await until(lambda: "ve/db" in h2.copy(), "a copy on h2")
        await h1.cut_power()
        found = await asyncio.to_thread(etcd.health, h2.config)
        assert "luc cluster recover on h2" in found.problems[-1].command
        await h2.stop_agent()
        await asyncio.to_thread(etcd.recover, h2.config)
        h2.start_agent()
        assert await h2.get("ve/web") == b"1"
        assert await h2.get("ve/db") == large
        assert h2.authority_key.exists(), "so that it can invite others"

    tell(tmp_path, story)


@pytest.mark.slow
def test_the_dead_member_of_a_host_with_a_new_address_is_reported_and_replaced(tmp_path: Path) -> None:
    async def story(luc: Hosts) -> None:
        async def degraded() -> str:
            probe = RedundancyProbe(h1.config)
            probe.members = h1.members()
            return "".join(each.text for each in (await asyncio.to_thread(probe.measure)).degraded)

        h1, h2, h3 = (luc.add(name) for name in ("h1", "h2", "h3"))
        await h1.begin()
        await h1.put("ve/web", b"1")
        h2.join(h1)
        h3.join(h1)
        await until(lambda: len(h1.registry_supervisor.endpoints) == 3, "three members")
        await h3.cut_power()
        assert "h3 is a registry voter and does not answer" in await degraded()

        for file in (tmp_path / "authority").glob("h3.*"):
            file.unlink()
        issue_certificate(tmp_path / "authority", "h3", [new := address(3)])
        h3.config = replace(h3.config, agent=replace(h3.config.agent, listen=new))
        h3.start_agent()
        await until(lambda: client_url(new) in h1.registry_supervisor.endpoints, "a voter at the new address")
        assert await degraded() == ""
        await h1.cut_power()
        assert await h3.get("ve/web") == b"1"

    tell(tmp_path, story)
