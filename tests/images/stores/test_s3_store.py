"""The S3 store on a real server: the port's scenarios, errors that pass and those that stay."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from itertools import count
from urllib.request import Request, urlopen

import pytest
from conformance_store import SCENARIOS, Scenario

from lucos.cli.backup_access import full_address
from lucos.common.errors import AlreadyExists, EnvironmentMissing
from lucos.images.blobs import CHUNK_BYTES, Blobs
from lucos.images.stores import ChunkStore, StoreFailed, open_store, open_stores, outages
from lucos.images.stores.s3 import S3Settings, S3Store
from lucos.storage.repository import Repository, Target, new_key
from lucos.storage.repository.target import CONFIG, Objects
from support.images.s3_endpoint import DUMMY
from support.images.s3_endpoint import endpoint as endpoint

SETTINGS = S3Settings(tries=4, pause_s=0.01, timeout_s=5)
UNCONDITIONAL = ["unconditional=1", "like=b2"]


class S3Driver:
    """Each gets a prefix of its own in the bucket."""

    numbers = count()

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self._prefix = f"tests/{next(self.numbers)}"
        self._connected: list[ChunkStore] = []

    def connect(self, bucket: str = "images", settings: S3Settings = SETTINGS) -> ChunkStore:
        store = S3Store(bucket, self._prefix, endpoint=self.endpoint, region="us-east-1", settings=settings)
        self._connected.append(store)
        return store

    def fault(self, query: str) -> None:
        urlopen(Request(f"{self.endpoint}/-/faults?{query}", method="POST"), timeout=5).close()

    def close(self) -> None:
        for store in self._connected:
            store.close()


@pytest.fixture
def driver(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Driver]:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "someone")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    made = S3Driver(endpoint)
    yield made
    made.fault("count=0")
    made.close()


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_conformance(driver: S3Driver, scenario: Scenario) -> None:
    scenario(driver)


@pytest.mark.parametrize("fault", ["status=500", "status=503", "delay_s=0.5"])
def test_errors_that_pass_are_not_seen(driver: S3Driver, fault: str) -> None:
    store = driver.connect()
    for ask in (
        lambda: store.put([("object", b"data")]),
        lambda: store.create("name", b"data") or pytest.fail("nobody else created it"),
        lambda: store.get("object") == b"data" or pytest.fail("other data"),
        lambda: list(store.list()) or pytest.fail("nothing listed"),
        lambda: store.delete(["object"]),
    ):
        driver.fault(f"{fault}&count=2")
        ask()


def test_errors_that_stay_are_told_within_bounds(driver: S3Driver) -> None:
    store = driver.connect()
    assert store.create("first", b"")
    for ask in (
        lambda: store.get("object"),
        lambda: store.put([("object", b"")]),
        lambda: store.create("object", b""),
    ):
        driver.fault(f"status=503&count={SETTINGS.tries}")
        with pytest.raises(StoreFailed, match=r"s3://images/.*object.*503"):
            ask()
    impatient = driver.connect(settings=S3Settings(tries=2, pause_s=0.01, timeout_s=0.2))
    driver.fault("delay_s=0.5&count=2")
    with pytest.raises(StoreFailed):
        impatient.get("object")


def test_a_lost_answer_never_makes_two_creators(driver: S3Driver) -> None:
    store = driver.connect()
    assert store.create("first", b"")
    driver.fault("status=500&applied=1&count=1")
    assert store.create("name", b"same")  # done, though nobody heard of it
    for data in (b"same", b"other"):
        driver.fault("status=500&count=1")
        assert not store.create("name", data)


def test_a_conflict_is_nobody_who_was_first(driver: S3Driver) -> None:
    """S3 answers 409 when writes meet, and all of them may fail."""
    store = driver.connect()
    assert store.create("first", b"")
    driver.fault("status=409&count=1")
    assert store.create("name", b"mine")
    driver.fault("status=409&count=1")
    assert not store.create("name", b"mine")


@pytest.mark.parametrize("server", UNCONDITIONAL)
def test_a_server_without_conditions_is_no_image_store(driver: S3Driver, server: str) -> None:
    driver.fault(f"{server}&count=100")
    (store,) = open_stores([driver.connect().name], [], None)
    blobs = Blobs([store])
    with pytest.raises(EnvironmentMissing, match="If-None-Match"):
        blobs.create(1 << 20, chunks=[(0, b"x" * CHUNK_BYTES)])
    assert not list(driver.connect().list())
    blobs.close()


def test_the_environment_fills_in_what_an_address_leaves_open(
    driver: S3Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = driver.connect().name
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:9")
    with closing(open_store(name)) as store:
        assert store.create("first", b"")
    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", driver.endpoint)
    with closing(open_store(name.partition("?")[0])) as store:
        with pytest.raises(StoreFailed):
            store.get("first")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    with closing(open_store(name.partition("?")[0])) as store:
        assert store.get("first") == b""


def test_what_is_wrong_is_said(driver: S3Driver) -> None:
    nowhere = driver.connect("no-such-bucket")
    with pytest.raises(StoreFailed, match="no such bucket"):
        nowhere.put([("object", b"")])
    with pytest.raises(StoreFailed, match="no such bucket"):
        nowhere.create("object", b"")


@pytest.mark.parametrize("server", [*UNCONDITIONAL, "like=object-lock"])
def test_backups_work_and_overwrite_nothing(driver: S3Driver, server: str) -> None:
    driver.fault(f"{server}&count=1000")
    Repository.create(target := Target(driver.connect().name, new_key(), DUMMY))
    with Repository.open(target) as repository:
        repository.write("shop", documents={"note": b"hello"})
        assert repository.document(repository.backups()[-1], "note") == b"hello"
    with closing(Objects(target)) as objects:
        objects.replace("data/pack", b"first")
        with pytest.raises(AlreadyExists):
            objects.add("data/pack", b"second")
        assert objects.get("data/pack") == b"first"


@pytest.mark.parametrize("server", UNCONDITIONAL)
def test_only_one_of_two_clusters_creates_a_repository(
    driver: S3Driver, server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver.fault(f"{server}&count=1000")
    first, second = (Target(driver.connect().name, new_key(), DUMMY) for _ in range(2))
    put, rivals = S3Store.put, [second]

    def overtaken(store: S3Store, objects: list[tuple[str, bytes]]) -> None:
        if objects[0][0] == CONFIG and rivals:
            with pytest.raises(AlreadyExists):
                Repository.create(rivals.pop())
        put(store, objects)

    monkeypatch.setattr(S3Store, "put", overtaken)
    Repository.create(first)
    assert not rivals
    Objects(first).close()


@pytest.mark.parametrize("fault", ["status=503", "status=503&applied=1"])
def test_a_backup_waits_for_its_target(driver: S3Driver, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "OUTAGE_S", 240.0)
    monkeypatch.setattr("lucos.storage.repository.target._S3", SETTINGS)
    Repository.create(target := Target(driver.connect().name, new_key(), DUMMY))
    told, create = [], S3Store.create

    def interrupted(store: S3Store, key: str, data: bytes) -> bool:
        if key.startswith("data/") and not told:
            driver.fault(f"{fault}&count=1000")
        return create(store, key, data)

    def tell(waiting: str) -> None:
        told.append(waiting)
        driver.fault("count=0")

    monkeypatch.setattr(S3Store, "create", interrupted)
    with outages.patiently(tell), Repository.open(target) as repository:
        assert repository.document(repository.write("shop", documents={"note": b"hello"}), "note") == b"hello"
    assert "503" in told[0]


def test_the_region_of_the_shell_reaches_the_agent(driver: S3Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    driver.fault("region=garage&count=100")
    typed = f"s3://images/regional?endpoint={driver.endpoint}"
    with pytest.raises(StoreFailed, match="expecting 'garage'") as refused:
        Repository.exists(typed, DUMMY)
    assert "AWS_REGION" in refused.value.hint
    with monkeypatch.context() as shell:
        shell.setenv("AWS_REGION", "garage")
        sent = full_address(typed)
        assert full_address(f"{typed}&region=other") == f"{typed}&region=other"
    assert not Repository.exists(sent, DUMMY)


def test_a_refusal_has_the_explanation_of_the_server(driver: S3Driver) -> None:
    driver.fault("like=skewed&count=100")
    with pytest.raises(StoreFailed, match=r"403 Forbidden: RequestTimeTooSkewed: The .* too large\.$"):
        Repository.create(Target(driver.connect().name, new_key(), DUMMY))
