"""A recovery is whole or undone, wherever its command dies."""

import asyncio
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from msgspec.structs import replace

from lucos.cluster import etcd
from lucos.cluster.etcd import member, recovery, staging
from lucos.common.errors import Refused
from support.registry_hosts import Hosts
from support.waiting import until


def tell(folder, story):
    async def main():
        cluster = Hosts(folder)
        try:
            h1, h2, h3 = hosts = [cluster.add(name) for name in ("h1", "h2", "h3")]
            await h1.begin()
            await h1.put("ve/web", b"1")
            h2.join(h1)
            h3.join(h1)
            await until(lambda: all(len(etcd.known(it.config).members) == 3 for it in hosts), "three voters")
            await h2.cut_power()
            await h3.cut_power()
            await h1.stop_agent()
            await story(*hosts)
            assert not any(it.refusal for it in hosts)
        finally:
            await cluster.close()

    asyncio.run(main())


async def recover(host):
    me = replace(host.config.agent, socket=f"{host.config.agent.state_dir}/none.sock")
    await asyncio.to_thread(etcd.recover, replace(host.config, agent=me))


async def kill_recovery(host, *, committed):
    with (
        patch.object(staging, "_settle", side_effect=InterruptedError),
        patch.object(recovery, "fill", side_effect=recovery.fill if committed else InterruptedError),
        pytest.raises(InterruptedError),
    ):
        await recover(host)


def test_the_host_votes_again_when_the_lost_voters_return(tmp_path):
    async def story(h1, h2, h3):
        await kill_recovery(h1, committed=False)
        h2.start_agent()
        h3.start_agent()
        await h2.get("ve/web")
        assert (await h2.put("ve/later", b"2")).ok
        with pytest.raises(Refused, match="the registry works"):
            await recover(h1)
        await until(lambda: "ve/later" in h1.copy(), "the newer records on h1")

    tell(tmp_path, story)


def test_the_host_follows_a_recovery_on_another_host(tmp_path):
    async def story(h1, h2, _):
        await kill_recovery(h1, committed=False)
        await recover(h2)
        h1.start_agent()
        h2.start_agent()
        await until(lambda: etcd.known(h1.config).id == etcd.known(h2.config).id, "one registry")
        assert await h1.get("ve/web") == b"1"

    tell(tmp_path, story)


@pytest.mark.parametrize("repeated", [False, True], ids=["the agent", "the command"])
def test_a_committed_recovery_is_completed(tmp_path, repeated):
    async def story(h1, *_):
        await kill_recovery(h1, committed=True)
        new = etcd.known(h1.config).id
        if repeated:
            await recover(h1)
        h1.start_agent()
        assert await h1.get("ve/web") == b"1"
        await until(lambda: not staging.is_unsettled(h1.config), "the cleanup")
        assert [it.name for it in member.service(h1.config).data.iterdir()] == [new]

    tell(tmp_path, story)


def test_an_administrators_file_in_the_data_folder_is_no_obstacle(tmp_path):
    async def story(h1, *_):
        (copy := member.service(h1.config).data / "db.copy").write_bytes(b"kept")
        await recover(h1)
        assert not staging.is_unsettled(h1.config)
        assert copy.read_bytes() == b"kept"

    tell(tmp_path, story)


@pytest.mark.parametrize("left", ["the old member", "no member", "an empty member"])
def test_records_that_release_0_4_saved_count_only_without_the_old_member(tmp_path, left):
    async def story(h1, *_):
        records = await asyncio.to_thread(recovery._copy, h1.config)
        records["ve/saved"] = records.pop("ve/web")
        Path(h1.config.agent.state_dir, "registry.saved").write_bytes(msgspec.msgpack.encode(records))
        if left != "the old member":
            await asyncio.to_thread(member.discard, h1.config)
        if left == "an empty member":
            await asyncio.to_thread(member.begin, h1.config)
        await recover(h1)
        found = {key for key in h1.copy() if key.startswith("ve/")}
        assert found == {"ve/web" if left == "the old member" else "ve/saved"}

    tell(tmp_path, story)
