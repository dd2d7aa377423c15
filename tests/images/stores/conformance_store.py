"""What every ChunkStore does: run each of `SCENARIOS` with a driver of an empty store."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Protocol

import pytest

from lucos.images.stores import ChunkStore, Entry, NoObject


class Driver(Protocol):
    def connect(self) -> ChunkStore:
        """Another client of the same store, as another process would have; the driver closes it."""


def objects_come_back_whole_and_in_parts(driver: Driver) -> None:
    store = driver.connect()
    data = bytes(range(256)) * 5000
    store.put([("chunks/ab/abcd", data), ("empty", b""), ("a/b/c.lz4", memoryview(data)[3:9])])
    assert store.get("chunks/ab/abcd") == data
    assert store.get("chunks/ab/abcd", 1000, 7) == data[1000:1007]
    assert store.get("chunks/ab/abcd", len(data) - 3, 100) == data[-3:]
    assert store.get("chunks/ab/abcd", len(data) + 3, 100) == b""
    assert store.get("empty") == b""
    assert store.get("a/b/c.lz4") == data[3:9]


def objects_are_read_into_buffers(driver: Driver) -> None:
    store = driver.connect()
    data = bytes(range(256)) * 4096
    store.put([("object", data)])
    buffer = bytearray(len(data) + 10)
    assert store.read_into("object", memoryview(buffer)) == len(data)
    assert buffer == data + bytes(10)
    part = bytearray(1000)
    assert store.read_into("object", memoryview(part)) == 1000
    assert part == data[:1000]


def what_is_not_there_is_said(driver: Driver) -> None:
    store = driver.connect()
    store.put([("here", b"x")])
    for ask in (
        lambda: store.get("nothing"),
        lambda: store.get("nothing/at/all", 5, 5),
        lambda: store.read_into("nothing", memoryview(bytearray(5))),
        lambda: store.rename("nothing", "something"),
    ):
        with pytest.raises(NoObject):
            ask()
    assert store.has(["here", "nothing", "no/thing"]) == {"here"}
    assert list(store.list("nothing/")) == []
    store.delete(["nothing", "here"])
    assert store.has(["here"]) == set()


def put_replaces_and_create_does_not(driver: Driver) -> None:
    store = driver.connect()
    assert store.create("names/one", b"first")
    assert not store.create("names/one", b"second")
    assert store.get("names/one") == b"first"
    store.put([("names/one", b"third")])
    assert store.get("names/one") == b"third"
    store.delete(["names/one"])
    assert store.create("names/one", b"fourth")


def one_of_many_creates_it(driver: Driver) -> None:
    stores = [driver.connect() for _ in range(4)]
    with ThreadPoolExecutor(8) as threads:
        for number in range(5):
            key = f"blobs/0123456789abcdef/{number:08}"
            won = list(threads.map(lambda at, key=key: stores[at % 4].create(key, b"%d" % at), range(8)))
            assert won.count(True) == 1
            assert stores[0].get(key) == b"%d" % won.index(True)


def lists_are_by_key(driver: Driver) -> None:
    store = driver.connect()
    keys = ["a/1", "a/2/x", "a-b/3", "a.b", "ab/4", "b"]
    store.put((key, key.encode()) for key in keys)
    assert list(store.list()) == [Entry(key, len(key)) for key in sorted(keys)]
    assert [entry.key for entry in store.list("a/")] == ["a/1", "a/2/x"]
    assert [entry.key for entry in store.list("a/2/")] == ["a/2/x"]


def renames_replace(driver: Driver) -> None:
    store = driver.connect()
    store.put([("chunks/00/a", b"new"), ("trash/chunks/00/a", b"old")])
    store.rename("chunks/00/a", "trash/chunks/00/a")
    assert [entry.key for entry in store.list()] == ["trash/chunks/00/a"]
    assert store.get("trash/chunks/00/a") == b"new"


def chunks_go_to_the_trash_and_back(driver: Driver) -> None:
    store, other = driver.connect(), driver.connect()
    keys = [f"chunks/{byte}/{byte * 32}{suffix}" for byte in ("00", "ff") for suffix in ("", ".lz4")]
    store.put([("names/a", b""), *((key, key.encode()) for key in keys), ("tags/a", b"")])
    assert [entry.key for entry in other.list()] == [*keys, "names/a", "tags/a"]
    assert [*other.list("chunks/ff/")] == [Entry(key, len(key)) for key in keys[2:]]
    assert (other.get(keys[0], 7, 2), other.get(keys[0], 1000)) == (b"00", b"")
    assert not other.create(keys[0], b"other")
    for key in keys[:2]:
        store.rename(key, f"trash/{key}")
    assert other.has(keys) == {*keys[2:]}
    assert [entry.key for entry in other.list("trash/")] == [f"trash/{key}" for key in keys[:2]]
    assert other.get(f"trash/{keys[0]}") == keys[0].encode()
    store.put([(keys[0], b"again")])
    store.delete([f"trash/{keys[0]}"])
    store.rename(f"trash/{keys[1]}", keys[1])
    store.rename(keys[2], "moved")
    assert [other.get(key) for key in (*keys[:2], "moved")] == [b"again", keys[1].encode(), keys[2].encode()]
    assert [*other.list("trash/")] == []
    with pytest.raises(NoObject):
        store.rename(keys[2], f"trash/{keys[2]}")


def nobody_sees_half_an_object(driver: Driver) -> None:
    writer, reader = driver.connect(), driver.connect()
    versions = [bytes([number]) * 300_000 for number in range(8)]
    for key in ("object", f"chunks/ab/{'ab' * 32}"):
        writer.put([(key, versions[0])])
        with ThreadPoolExecutor(1) as threads:
            writing = threads.submit(lambda key=key: [writer.put([(key, data)]) for data in versions])
            seen = [reader.get(key)]
            while not writing.done():
                seen.append(reader.get(key))
            writing.result()
        assert all(data in versions for data in seen)
        assert reader.get(key) == versions[-1]


def room_is_a_number_or_unknown(driver: Driver) -> None:
    free = driver.connect().free_bytes()
    assert free is None or free > 0


Scenario = Callable[[Driver], None]
SCENARIOS: tuple[Scenario, ...] = (
    objects_come_back_whole_and_in_parts,
    objects_are_read_into_buffers,
    what_is_not_there_is_said,
    put_replaces_and_create_does_not,
    one_of_many_creates_it,
    lists_are_by_key,
    renames_replace,
    chunks_go_to_the_trash_and_back,
    nobody_sees_half_an_object,
    room_is_a_number_or_unknown,
)
