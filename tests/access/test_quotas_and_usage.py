"""Quotas hold, also for requests that come at once; hours count once."""

from __future__ import annotations

import asyncio
from contextlib import closing

import msgspec
import pytest

from lucos.access.owners import meter
from lucos.access.quotas import hours
from lucos.agent.web.service import UsageMeter
from lucos.api import requests as r
from lucos.cluster.disk_service import open_images
from lucos.common.errors import AlreadyExists, LucError, Refused, Unreachable
from lucos.model import VmSpec
from lucos.model.ve.edits import Edits
from lucos.resources.host.inventory import Inventory
from support.web.owners import OwnedLuc, ve_file

JANUARY_S = 4_102_444_800  # of 2100


def used(luc: OwnedLuc) -> tuple[int, int, float]:
    (row,) = luc.anna(r.Quotas())
    return row.used_cpus, row.used_memory_mib, row.used_disk_gib


@pytest.mark.slow
def test_a_pending_shrink_frees_no_quota(luc: OwnedLuc) -> None:
    luc.anna(r.Run(file=ve_file("shop", "cpu = 2\nmemory_mib = 256")))
    smaller = ve_file("shop", "memory_mib = 128")
    luc.anna(r.Apply(file=smaller, plan=luc.anna(r.Plan(file=smaller)).plan))
    assert "stay pending" in luc.anna(r.Reboot("shop", hard=True))[0].note
    assert [each.field for each in luc.anna(r.Ps())[0].pending] == ["cpu", "memory_mib"]
    assert used(luc)[:2] == (2, 256)
    assert luc.anna(r.Reboot("shop"))[0].ok
    assert used(luc)[:2] == (1, 128)


def test_each_way_to_grow_ends_at_the_quota(luc: OwnedLuc) -> None:
    luc.root(r.SetQuota("anna", 3, 512, 5))
    luc.anna(r.Run(file=ve_file("shop", "cpu = 2\nmemory_mib = 256")))
    luc.anna(r.CreateDisk("data", 3))
    luc.anna(r.CloneImage("mini", "golden"))
    luc.anna(r.Stop("shop"))
    assert used(luc) == (2, 256, 5)
    for request, what in (
        (r.Launch("mini", "x", cpu=2), "3 CPUs: 2 are taken or asked for, and this needs 2 more"),
        (r.Deploy(file=ve_file("x", "count = 1"), count=2), "CPUs"),
        (r.Run(file=ve_file("shop", "cpu_max = 4")), "CPUs"),
        (r.Plan(file=ve_file("shop", "memory_mib = 513")), "memory"),
        *((each, "disk") for each in (r.Launch("mini", "x"), r.ResizeDisk("data", 4), r.Checkpoint("shop"))),
        *((each, "disk") for each in (r.CreateDisk("x", image="mini"), r.CloneImage("mini", "x"))),
        (r.ImportImage("x", (512,)), "disk"),
    ):
        with pytest.raises(Refused, match=f"the quota of anna .*{what}"):
            luc.anna(request)
    luc.root(r.SetQuota("anna", cpus=1, disk_gib=-1))
    assert luc.anna(r.Start("shop"))[0].ok
    luc.anna(r.Delete("shop"))
    with pytest.raises(Refused, match="1 CPUs"):
        luc.anna(r.Undo("shop"))
    assert used(luc)[2] > 4
    luc.anna(r.Discard(luc.anna(r.Disks(set_aside=True))[0].id))
    assert used(luc) == (0, 0, 4)


def test_requests_at_two_hosts_share_one_quota_and_one_name(luc: OwnedLuc) -> None:
    luc.root(r.SetQuota("anna", cpus=3))
    answers = luc.at_once(*(("anna", r.Launch("mini", f"web{n}")) for n in range(12)))
    assert sum("the quota of anna" in str(each) for each in answers) == 9
    assert len(luc.root(r.Ps())) == 3
    answers = luc.at_once(("anna", r.CreateDisk("data", 1)), ("bob", r.CreateDisk("data", 1)))
    assert sum(isinstance(each, AlreadyExists) for each in answers) == 1
    assert len(luc.anna(r.Disks()) + luc.bob(r.Disks())) == 1


def test_a_request_that_stops_waiting_keeps_its_share(luc: OwnedLuc) -> None:
    luc.root(r.SetQuota("anna", cpus=1))
    with pytest.raises(Unreachable):
        luc.anna(r.Launch("mini", "first", timeout_s=0))
    with pytest.raises(Refused, match="quota"):
        luc.anna(r.Launch("mini", "second"))


def test_jobs_and_their_inputs_count(queue: OwnedLuc) -> None:
    queue.root(r.SetQuota("anna", cpus=1, disk_gib=2))
    queue.anna(r.Upload(b"b", queue.anna(r.Upload(b"a"))))
    (job,) = queue.anna(r.Submit(files=(r.JobFile(ve_file("sums"), user="bob"),)))
    assert job.user == "anna"
    for request in (r.Submit(files=(r.JobFile(ve_file("more")),)), r.Upload(b"c")):
        with pytest.raises(Refused, match="quota"):
            queue.anna(request)
    queue.anna(r.Cancel("sums"))
    queue.run(asyncio.sleep(60))
    assert [row.name for row in queue.anna(r.Purge("sums"))] == ["sums"]
    assert used(queue) == (0, 0, 1)
    (job,) = queue.root(r.Submit(files=(r.JobFile(ve_file("sums"), user="bob", priority=1),)))
    assert (job.user, job.priority) == ("bob", 1)


def test_two_owners_get_no_port_in_common(luc: OwnedLuc) -> None:
    luc.root(r.SetQuota("anna", ports=("8000-8099",)))
    for ports in ("8099", "7000-9000", "9-1"):
        with pytest.raises(LucError, match=ports):
            luc.root(r.SetQuota("bob", ports=(ports,)))


def test_hours_outlast_moves_and_deletion_and_count_once(luc: OwnedLuc) -> None:
    def sample(*minutes: int) -> None:
        for minute in minutes:
            for agent in luc.agents.values():
                luc.run(meter.sample(agent, JANUARY_S + 60 * minute))

    luc.anna(r.Launch("mini", "1e5", cpu=2, memory_mib=512))
    luc.bob(r.Launch("mini", "vault"))
    sample(1, 2, 3)
    assert luc.root(r.Migrate("1e5")).ok
    sample(4, 600)  # the gap counts as 5 minutes
    luc.anna(r.Stop("1e5"))
    sample(601)
    luc.anna(r.Delete("1e5"))
    assert luc.anna(r.UsageCsv()).splitlines()[1:] == ['"2100-01","anna","\'1e5",0.15,0.3,0.075']
    assert luc.anna(r.Usage(owner="bob")) == []
    sample(*(31 * 1440 * month for month in range(1, 30)))
    assert len(luc.root(r.Usage())) == hours.MONTHS_KEPT


def test_one_host_meters_and_another_takes_over(queue: OwnedLuc) -> None:
    async def story() -> None:
        first, second = queue.agents["h2"], queue.agent
        first.controllers.start(UsageMeter(first, lambda: True))
        await asyncio.sleep(125)
        second.controllers.start(UsageMeter(second, lambda: True))
        first.controllers.close()
        await asyncio.sleep(245)
        second.controllers.close()

    queue.root(r.Submit(files=(r.JobFile(ve_file("sums"), user="=1+1;@x"),)))
    queue.run(story())
    (row,) = queue.root(r.Usage())
    assert row.vm_hours * 3600 == pytest.approx(365, abs=2)
    assert "\"'=1+1;'@x\"" in queue.root(r.UsageCsv())


def test_a_month_is_bounded_and_loses_no_hour() -> None:
    vm = VmSpec("a.a", "a", "mini")
    month = hours.with_sample(hours.Hours("", 0), 60, ((f"{n:064}", f"{n:063}", vm) for n in range(9000)))
    assert sum(line.vm_s for line in month.lines) == 9000 * 60
    assert len(msgspec.json.encode(month)) < 2**20


def test_the_kept_versions_of_a_disk_count(luc: OwnedLuc) -> None:
    luc.anna(r.Launch("mini", "web"))
    luc.anna(r.Delete("web"))
    luc.anna(r.Discard(luc.anna(r.Disks(set_aside=True))[0].id))
    with closing(open_images(luc.agent.config)) as library, library.blobs.protecting():
        blob = library.blobs.create(2**20)
        library.catalogue.add("web.web", blob, about={"of": "vm"})
        for number in range(1, 5):
            library.blobs.write(blob, 0, bytes([number]) * 2**20)
        assert used(luc)[2] == 0.004
        library.blobs.succeed(blob, library.blobs.versions.get(blob, 2))
        luc.anna(r.DeleteImage("web.web@3"))
        assert used(luc)[2] == 0.003


@pytest.mark.slow
def test_each_way_into_a_pool_ends_at_its_limit(luc: OwnedLuc, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        Inventory,
        "reported_node",
        lambda self, real=Inventory.reported_node: msgspec.structs.replace(
            real(self), pools={"fast": 1 << 20}
        ),
    )
    for pools, limits in (((), {"fast": 3}), (("default",), {"default": 3})):
        with pytest.raises(LucError, match="limit"):
            luc.root(r.SetQuota("anna", pools=pools, pool_gib=limits))
    luc.root(r.SetQuota("anna", -1, -1, -1, pools=("fast",), pool_gib={"fast": 3}))
    luc.anna(r.Run(file=ve_file("shop", 'pool = "fast"\ndisk_gib = 2')))
    (vm,) = (row.id for row in luc.anna(r.Ps()))
    luc.anna(r.Launch("mini", "other", disk_gib=9))
    for disk in ("small", "more"):
        luc.anna(r.CreateDisk(disk, 1))
    assert luc.anna(r.AttachDisk("small", vm)).ok
    assert luc.anna(r.Quotas())[0].used_pool_gib == {"fast": 3}
    for request in (
        r.Launch("mini", "x", pool="fast"),
        r.AttachDisk("more", vm),
        r.ResizeDisk("small", 2),
        r.Edit("other", Edits(pool="fast")),
        r.Clone("shop", "copy"),
    ):
        with pytest.raises(Refused, match="3 GiB in the pool fast"):
            luc.anna(request)
    assert luc.anna(r.ResizeDisk("more", 2)).ok


@pytest.mark.slow
def test_each_way_to_a_device_ends_at_its_limit(queue: OwnedLuc) -> None:
    luc, cluster = queue, queue.agent.luc
    for name in cluster.names:
        cluster.fleet.host(name).counted = {"device:a100": 4}
    luc.run(asyncio.sleep(10))
    luc.root(r.SetQuota("anna", -1, -1, -1))
    with pytest.raises(Refused, match="is 0 a100 devices"):
        luc.anna(r.Launch("mini", "x", devices={"a100": 1}))
    luc.root(r.SetQuota("anna", devices={"a100": 2}))
    luc.root(r.SetQuota("anna", devices={"fpga": 1}))
    luc.anna(r.Run(file=ve_file("shop", "devices = { a100 = 2 }")))
    luc.anna(r.Launch("mini", "other"))
    assert luc.anna(r.Quotas())[0].used_devices == {"a100": 2}
    with pytest.raises(Refused, match="is 2 a100 devices"):
        luc.anna(r.Clone("shop", "copy"))
    luc.anna(r.Edit("shop", Edits(devices={"a100": 0})))  # it keeps them until its reboot
    for request in (
        r.Launch("mini", "x", devices={"a100": 1}),
        r.Edit("other", Edits(devices={"a100": 1})),
        r.Submit(files=(r.JobFile(ve_file("job", "devices = { a100 = 3 }")),)),
    ):
        with pytest.raises(Refused, match="is 2 a100 devices"):
            luc.anna(request)
    for minute in (1, 2, 3):
        luc.run(meter.sample(luc.agent, JANUARY_S + 60 * minute))
    assert [row.device_hours for row in luc.anna(r.Usage())] == [msgspec.UNSET, {"a100": 0.1}]
    last_column = [line.rpartition(",")[2] for line in luc.anna(r.UsageCsv()).splitlines()]
    assert last_column == ['"device_hours.a100"', "0.0", "0.1"]


def test_an_owner_gets_numa_placement_but_no_dedicated_cores(luc: OwnedLuc) -> None:
    luc.anna(r.Launch("mini", "a", numa_nodes=1))
    for request in (r.Launch("mini", "b", dedicated_cores=True), r.Edit("a", Edits(dedicated_cores=True))):
        with pytest.raises(Refused, match="may not have dedicated_cores"):
            luc.anna(request)
