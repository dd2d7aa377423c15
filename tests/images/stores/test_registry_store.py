"""Objects as records of the registry: the port's scenarios, and members that die."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from conformance_store import SCENARIOS, Scenario

from lucos.actors.ports import RegistryPut, RegistryReply
from lucos.actors.real.etcd.client import EtcdClient
from lucos.actors.real.etcd.registry import EtcdRecords
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.actors.real.threaded_registry import Connection
from lucos.actors.records import Request
from lucos.images.stores import StoreAway
from lucos.images.stores import registry as module
from lucos.images.stores.registry import RegistryStore
from support.etcd_members import EtcdMembers


class RegistryDriver:
    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self.closing = ExitStack()

    def connect(self) -> RegistryStore:
        store = RegistryStore("luc", self._connect)
        self.closing.callback(store.close)
        return store


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdMembers]:
    members = EtcdMembers(tmp_path_factory.mktemp("etcd"), numbers=(3,))
    members.start()
    members.wait()
    yield members
    members.stop()


@pytest.fixture
def etcd(member: EtcdMembers) -> Iterator[RegistryDriver]:
    member.clear()
    driver = RegistryDriver(lambda: EtcdRecords(EtcdClient(member.endpoints, None)))
    with driver.closing:
        yield driver


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_conformance_on_etcd(etcd: RegistryDriver, scenario: Scenario) -> None:
    scenario(etcd)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_conformance_on_a_file(tmp_path: Path, scenario: Scenario) -> None:
    driver = RegistryDriver(lambda: SqliteRecords(tmp_path / "registry.sqlite"))
    with driver.closing:
        scenario(driver)


class Forgetful:
    """Carries out writes, and loses the answers to the first `lost`."""

    def __init__(self, path: Path) -> None:
        self._records = SqliteRecords(path)
        self.lost = 0

    def answer(self, request: Request, until_s: float) -> RegistryReply:
        reply = self._records.answer(request, until_s)
        if self.lost and isinstance(request, RegistryPut):
            self.lost -= 1
            return RegistryReply(request.call_id, False, error="timed out")
        return reply

    def close(self) -> None:
        self._records.close()


def test_whoever_hears_no_answer_finds_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PAUSE_S", 0.0)
    monkeypatch.setattr(module, "CONNECTIONS", 1)
    connection = Forgetful(tmp_path / "registry.sqlite")
    store = RegistryStore("luc", lambda: connection)
    connection.lost = 2
    assert store.create("names/web", b"mine")
    connection.lost = 1
    assert not store.create("names/web", b"another's")
    connection.lost = 1
    store.put([("names/web", b"changed")])
    assert store.get("names/web") == b"changed"
    monkeypatch.setattr(module, "GIVE_UP_S", 0.0)
    connection.lost = 1
    with pytest.raises(StoreAway, match="store luc: timed out"):
        store.create("names/db", b"")
    store.close()
