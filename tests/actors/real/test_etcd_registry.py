"""The registry on three real members of etcd: the port's scenarios, and members that die, hang or wake."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from conformance_registry import SCENARIOS, Client, Scenario
from registry_drivers import RealDriver, use

from lucos.actors.ports import (
    Record,
    RegistryDelete,
    RegistryGet,
    RegistryLease,
    RegistryPut,
    RegistryReply,
    RegistryWatch,
)
from lucos.actors.real import EtcdRegistry
from lucos.actors.real.etcd.client import EtcdClient, LeaseUnknown
from lucos.actors.real.etcd.registry import EtcdRecords
from lucos.actors.records import Write
from lucos.cluster.pki import create_authority, issue_certificate
from lucos.images.stores.wire import Certificates
from support.etcd_members import EtcdMembers, address


def run(
    endpoints: list[str],
    scenario: Callable[[RealDriver], Awaitable[None]],
    tls: ssl.SSLContext | None = None,
) -> None:
    """Two agents, the second with the endpoints in reverse order."""
    users = [partial(EtcdRegistry, order, tls) for order in (endpoints, endpoints[::-1])]
    # etcd counts whole seconds, and none under one and a half times the time of an election.
    use(lambda: RealDriver(users, lease_s=2.0), scenario)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: s.__name__)
def test_conformance(scenario: Scenario, etcd: EtcdMembers) -> None:
    run(etcd.endpoints, scenario)


def test_a_large_table_crosses_the_network_once(etcd, monkeypatch):
    answers, exchange = [], EtcdClient._exchange

    def recorded(*arguments):
        answers.append(answer := exchange(*arguments))
        return answer

    async def scenario(driver):
        reader, writer = Client(driver, 0), Client(driver, 1)
        for number in range(20):
            await reader.put(f"ve/{number}", b"unchanged", 0)
        await reader.get("ve/")
        for changes in (
            [],
            [writer.put("ve/1", b"new", 1), writer.lease("ve/2", "h1", 30.0)],
            [writer.delete("ve/3", 1), writer.put("ve/05", b"as many as before", 0)],
            [writer.lease("ve/2", "h1", 0.0)],
            [writer.delete("ve/2", 1), writer.put("ve/2", b"the same version", 0)],
        ):
            for change in changes:
                assert (await change).ok
            whole = (await writer.get("ve/", also=("none",))).records
            answers.clear()
            assert (await reader.get("ve/")).records == whole
            assert b64encode(b"unchanged") not in b"".join(answers)
        monkeypatch.setattr("lucos.actors.real.etcd.revisions.SILENCE_S", 0.0)  # as after a recovery
        await reader.get("ve/")
        assert b64encode(b"unchanged") in b"".join(answers)

    monkeypatch.setattr(EtcdClient, "_exchange", recorded)
    run(etcd.endpoints, scenario)


def test_a_record_that_is_too_large_is_refused_with_the_limit(etcd: EtcdMembers) -> None:
    async def scenario(driver: RealDriver) -> None:
        reply = await driver.call(0, RegistryPut(1, "ve/shop", os.urandom(2_000_000), 0))
        assert "too large: ve/shop has 2,000," in reply.error
        assert "one may have 1,500,000" in reply.error

    run(etcd.endpoints, scenario)


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Failures are told soon."""
    monkeypatch.setattr("lucos.actors.real.threaded_registry.PATIENCE_S", 1.0)


@pytest.mark.usefixtures("impatient")
def test_records_survive_all_members(etcd: EtcdMembers) -> None:
    async def scenario(driver: RealDriver) -> None:
        one = Client(driver, 0)
        await one.put("k", b"v", 0)
        assert (await one.lease("k", "a", 30.0)).ok
        for name in etcd.names:
            etcd.kill(name)
        error = (await driver.call(0, RegistryGet(1, "k"))).error
        assert "etcd: http://127." in error
        assert "refused" in error
        etcd.start()
        etcd.wait()
        assert not (await Client(driver, 1).lease("k", "b", 30.0)).ok
        assert (await one.get("k")).records[0].value == b"v"

    run(etcd.endpoints, scenario)


def test_another_member_answers_for_one_that_died(etcd: EtcdMembers) -> None:
    async def scenario(driver: RealDriver) -> None:
        # One of the two members that the users asked first does not lead.
        user, asked = next((u, etcd.names[-u]) for u in (0, 1) if etcd.names[-u] != etcd.leader())
        client = Client(driver, user)
        await client.put("k", b"0", 0)
        etcd.kill(asked)
        for version in range(1, 20):
            reply = await client.put("k", b"v", version)
            assert reply.ok, "what was never sent is no unknown outcome"
        etcd.start(asked)

    run(etcd.endpoints, scenario)


class Unlucky(EtcdClient):
    """Its next write runs, then `meanwhile`, and only the answer to a second copy of the write arrives."""

    meanwhile: Callable[[], object] | None = None

    def _exchange(self, path: str, content: bytes, until_s: float) -> bytes:
        data = super()._exchange(path, content, until_s)
        if self.meanwhile and b"request_put" in content:
            meanwhile, self.meanwhile = self.meanwhile, None
            meanwhile()
            assert self._connection
            self._connection.sock.shutdown(socket.SHUT_RDWR)
            return super()._exchange(path, content, until_s)
        return data


@pytest.mark.parametrize(
    ("write", "meanwhile", "ok", "answered", "left"),
    [
        (RegistryPut(1, "k", b"b", 1), [], True, [Record("k", b"b", 2)], [Record("k", b"b", 2)]),
        (
            RegistryPut(1, "k", b"b", 1),
            [RegistryPut(1, "k", b"c", 2)],
            True,
            [Record("k", b"b", 2)],
            [Record("k", b"c", 3)],
        ),
        (RegistryPut(1, "k", b"a", 0), [RegistryDelete(1, "k", 1)], False, [Record("k", b"a", 1)], []),
        (RegistryDelete(1, "k", 1), [RegistryPut(1, "k", b"c", 0)], True, [], [Record("k", b"c", 1)]),
        (
            RegistryLease(1, "k", "h1", 600.0),
            [RegistryLease(1, "k", "h1", 0.0)],
            True,
            [Record("k", b"a", 1, "h1", 1)],
            [Record("k", b"a", 1, "", 1)],
        ),
        (
            RegistryLease(1, "k", "h1", 0.0),
            [RegistryLease(1, "k", "h2", 600.0)],
            True,
            [Record("k", b"a", 1)],
            [Record("k", b"a", 1, "h2", 1)],
        ),
    ],
)
def test_a_write_that_is_sent_again_runs_once_and_gets_its_first_answer(
    etcd: EtcdMembers,
    write: Write,
    meanwhile: list[Write],
    ok: bool,
    answered: list[Record],
    left: list[Record],
) -> None:
    until_s, client = time.monotonic() + 120.0, Unlucky(etcd.endpoints, None)
    with closing(EtcdRecords(client)) as one, closing(EtcdRecords(EtcdClient(etcd.endpoints, None))) as other:
        assert other.answer(RegistryPut(1, "k", b"a", 0), until_s).ok
        client.meanwhile = lambda: [other.answer(each, until_s) for each in meanwhile]
        assert one.answer(write, until_s) == RegistryReply(1, ok, tuple(answered))
        assert client.meanwhile is None
        assert other.answer(RegistryGet(1, "k"), until_s).records == tuple(left)


def test_writes_go_on_when_the_leader_dies_and_when_their_etcd_lease_has_ended(etcd: EtcdMembers) -> None:
    """A follower passes a write on to the dead leader, and waits in vain."""
    leader = etcd.leader()
    client = EtcdClient(
        [url for name, url in zip(etcd.names, etcd.endpoints, strict=True) if name != leader], None
    )
    with closing(EtcdRecords(client)) as records:
        until_s = time.monotonic() + 120.0
        assert records.answer(RegistryPut(1, "k", b"a", 0), until_s).ok
        for lease in client.ask("/v3/lease/leases", {}, dict[str, Any], until_s, again=True)["leases"]:
            with suppress(LeaseUnknown):
                client.ask("/v3/lease/revoke", lease, object, until_s, again=True)
        assert records.answer(RegistryPut(1, "k", b"b", 1), until_s).ok
        etcd.kill(leader)
        try:
            reply = records.answer(RegistryPut(1, "k", b"c", 2), until_s)
        finally:
            etcd.start(leader)
        assert reply == RegistryReply(1, True, (Record("k", b"c", 3),))


def test_a_slow_answer_counts_although_the_next_member_was_asked(etcd: EtcdMembers) -> None:
    """Only the first member works, and only once the second is asked."""
    slow = next(name for name in etcd.names if name != etcd.leader())
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(1) as thread:
        urls = [etcd.endpoints[etcd.names.index(slow)], f"http://127.0.0.1:{silent.getsockname()[1]}"]
        with closing(EtcdClient(urls, None)) as client:
            etcd.hang(slow)
            try:
                asked = thread.submit(
                    client.ask, "/v3/maintenance/status", {}, object, time.monotonic() + 8.0, again=True
                )
                silent.settimeout(60.0)
                second, _ = silent.accept()
            finally:
                etcd.go_on(slow)
            with second:
                assert asked.result()


async def follow_writes(driver: RealDriver) -> None:
    """The first user watches, the second writes."""
    writer = Client(driver, 1)
    driver.users[0].receive(RegistryWatch(tuple(f"ve/{number}." for number in range(32))), "watcher")
    await asyncio.wait_for(driver.changes.get(), 30.0)
    await writer.put("ve/31.a", b"v", 0)
    await asyncio.wait_for(driver.changes.get(), 30.0)


async def until_silent(driver: RealDriver) -> None:
    """A watch without a member reports every second. Leases and other records are no news."""
    for number in range(30):
        await driver.call(1, RegistryPut(1, f"other{number}", b"v", 0))
        await driver.call(1, RegistryLease(1, "ve/31.a", "h1", 5.0))
        try:
            await asyncio.wait_for(driver.changes.get(), 1.5)
        except TimeoutError:
            return
    pytest.fail("the watch keeps reporting")


def test_a_watch_reports_writes_and_goes_on_at_another_member(etcd: EtcdMembers) -> None:
    async def scenario(driver: RealDriver) -> None:
        await follow_writes(driver)
        etcd.kill(etcd.names[0])
        try:
            await asyncio.wait_for(driver.changes.get(), 30.0)
            await until_silent(driver)
            await Client(driver, 1).put("ve/0.a", b"v", 0)
            await asyncio.wait_for(driver.changes.get(), 30.0)
        finally:
            etcd.start(etcd.names[0])

    run(etcd.endpoints, scenario)


def test_a_leader_that_hung_does_not_end_leases_that_were_renewed(etcd: EtcdMembers) -> None:
    """What happens to leases that etcd's own keep-alive renews (etcd issue 15247)."""

    async def scenario(driver: RealDriver) -> None:
        one, two = Client(driver, 0), Client(driver, 1)
        await one.put("k", b"v", 0)
        assert (await one.lease("k", "a", 3.0)).ok
        leader = etcd.leader()
        etcd.hang(leader)
        try:
            renewed_s = driver.now_s()
            while driver.now_s() < renewed_s + 4.0:
                await driver.call(0, RegistryGet(1, "k"))
                assert (await one.lease("k", "a", 3.0)).ok
                await driver.pass_time(0.5)
        finally:
            etcd.go_on(leader)
        assert (await one.lease("k", "a", 4.0)).ok
        until_s = driver.now_s() + 3.0
        while driver.now_s() < until_s:
            assert (await two.get("k")).records[0].holder == "a"
            await driver.pass_time(0.02)

    run(etcd.endpoints, scenario)


def test_leases_last_no_longer_when_another_member_leads(etcd: EtcdMembers) -> None:
    """Also for one who has never looked at them."""

    async def scenario(driver: RealDriver) -> None:
        one, two = Client(driver, 0), Client(driver, 1)
        await one.put("k", b"v", 0)
        assert (await one.lease("k", "a", 6.0)).ok
        began_s = driver.now_s()
        await driver.pass_time(5.0)
        etcd.kill(leader := etcd.leader())
        while (await two.get("k")).records[0].holder:
            await driver.pass_time(0.1)
        assert 6.0 <= driver.now_s() - began_s < 8.0
        etcd.start(leader)

    run(etcd.endpoints, scenario)


def test_a_lease_that_an_earlier_release_took_counts_until_etcd_ends_it(etcd: EtcdMembers) -> None:
    """It does not say how long it lasts."""
    other = EtcdClient(etcd.endpoints, None)

    def ask(path: str, body: object) -> dict[str, object]:
        return other.ask(path, body, dict[str, object], time.monotonic() + 10.0, again=True)

    async def scenario(driver: RealDriver) -> None:
        one = Client(driver, 0)
        await one.put("k", b"v", 0)
        began_s = driver.now_s()
        lease = ask("/v3/lease/grant", {"TTL": 2})["ID"]
        ask("/v3/kv/put", {"key": b"luc/holder/k", "value": b"old", "lease": lease})
        while not (taken := await one.lease("k", "new", 5.0)).ok:
            assert taken.records[0].holder == "old"
            await driver.pass_time(0.1)
        assert driver.now_s() - began_s >= 2.0
        held = {"key": b"luc/holder/k"}
        assert ask("/v3/kv/range", held)["kvs"][0]["value"] == b64encode(b"new").decode()  # type: ignore[index]

    run(etcd.endpoints, scenario)
    other.close()


def certificates(folder: Path) -> Certificates:
    """The credentials of a host of a new cluster, at the address of member 0."""
    create_authority(folder)
    certificate, key = issue_certificate(folder, "h1", [address(0)])
    return Certificates(
        folder / "ca.pem", certificate.rename(folder / "host.pem"), key.rename(folder / "host.key")
    )


def test_members_with_certificates_of_the_cluster(tmp_path: Path) -> None:
    ours, others = certificates(tmp_path / "luc"), certificates(tmp_path / "other")
    member = EtcdMembers(tmp_path, (0,), tmp_path / "luc")

    async def served(driver: RealDriver) -> None:
        assert (await driver.call(0, RegistryPut(1, "k", b"v", 0))).ok
        assert (await Client(driver, 1).get("k")).records[0].value == b"v"
        await follow_writes(driver)
        await until_silent(driver)

    async def refused(driver: RealDriver) -> None:
        assert "certificate verify failed" in (await driver.call(0, RegistryGet(1, "k"))).error

    try:
        member.start()
        member.wait()
        run(member.endpoints, served, ours.context(ssl.Purpose.SERVER_AUTH))
        run(member.endpoints, refused, others.context(ssl.Purpose.SERVER_AUTH))
    finally:
        member.stop()
