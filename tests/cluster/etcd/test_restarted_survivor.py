"""A power cut hits all hosts, and only one of them boots again."""

from __future__ import annotations

import asyncio
from random import Random

import pytest
from msgspec.structs import replace

from lucos.actors.ports import RegistryDelete
from lucos.actors.real.etcd.client import EtcdFailed
from lucos.actors.real.etcd.database import read_database
from lucos.actors.real.etcd.registry import RECORD
from lucos.cluster.etcd import member, recovery
from support.registry_hosts import Hosts
from support.waiting import until


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3], ids=["learner", "voter"])
def test_the_survivor_recovers_all_its_records(tmp_path, count):
    async def story(first, *others):
        await first.begin()
        for host in others:
            host.join(first)
        survivor, chance = others[-1], Random(count)
        await until(lambda: all(host.keeps for host in others), "all members")
        await until(
            lambda: len(first.registry_supervisor.endpoints) == (3 if count == 3 else 1), "all voters"
        )
        values = {f"ve/{n}": chance.randbytes(chance.choice((0, 9, 300, 20_000))) for n in range(60)}
        for key, value in (values | {"ve/gone": b"old", "ve/last": b"old"}).items():
            await first.put(key, value)
        await first._ask(lambda call: RegistryDelete(call, "ve/gone", 1))
        await first.put("ve/last", b"new", 1)
        path = member.database(survivor.config)

        def stored():
            try:
                return read_database(path, RECORD) == first.copy()
            except EtcdFailed:
                return False

        await until(stored, "the same records in the file as in etcd's answer")
        for host in (first, *others):
            await host.cut_power()
        for damaged in (b"", bytes(9000), path.read_bytes()[:20_000]):
            (tmp_path / "db").write_bytes(damaged)
            with pytest.raises(EtcdFailed, match="cannot read"):
                read_database(tmp_path / "db", RECORD)

        me = replace(survivor.config.agent, socket=str(tmp_path / "none.sock"))
        await asyncio.to_thread(recovery.recover, replace(survivor.config, agent=me))
        survivor.start_agent()
        for key, value in (values | {"ve/last": b"new"}).items():
            assert await survivor.get(key) == value
        assert "ve/gone" not in survivor.copy()

    async def main():
        cluster = Hosts(tmp_path)
        try:
            await story(*(cluster.add(f"h{n + 1}") for n in range(count)))
        finally:
            await cluster.close()

    asyncio.run(main())
