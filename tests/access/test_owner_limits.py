"""Edited files, kept disks, own plans and parallel requests give an owner no more than its share."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from lucos.access.owners.stock import sizes_of
from lucos.actors.disks import ImageTask, Verb
from lucos.agent.catalog import answer
from lucos.api import requests as r
from lucos.api.web import Role
from lucos.common.errors import Refused
from lucos.control import image_worker
from lucos.control.context import Caller, Context, Permission
from lucos.hypervisors.simulated import disks
from lucos.hypervisors.simulated.store import Store
from lucos.model import Migrate
from support.web.owners import OwnedLuc, add_image, ve_file

TWO_VMS = ve_file("shop", '[[vm]]\nname = "web"')


def test_sizes_that_leave_the_file_still_count(luc: OwnedLuc) -> None:
    luc.anna(r.Run(file=ve_file("shop", "disk_gib = 30\ncpu_max = 4\nmemory_max_mib = 2048")))
    luc.apply("anna", ve_file("shop"))
    (row,) = luc.anna(r.Quotas())
    assert (row.used_cpus, row.used_memory_mib, row.used_disk_gib) == (4, 2048, 30)
    luc.anna(r.Stop("shop"))
    luc.anna(r.Run(file=ve_file("shop")))
    (row,) = luc.anna(r.Quotas())
    assert (row.used_cpus, row.used_disk_gib) == (1, 30)


def test_a_disk_counts_with_its_size_on_the_host(luc: OwnedLuc, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disks, "SIZE_BYTES", 30 << 30)
    luc.anna(r.Run(file=ve_file("shop", 'disk = "fresh"\ndisk_gib = 30')))
    luc.apply("anna", ve_file("shop", 'disk = "fresh"\ndisk_gib = 1'))
    assert luc.anna(r.Quotas())[0].used_disk_gib == 30


def test_kept_disks_belong_to_the_owner_and_need_quota(
    luc: OwnedLuc, monkeypatch: pytest.MonkeyPatch
) -> None:
    def also_in_the_real_store(store: Store, host: Any, task: ImageTask) -> Any:
        version, names = change(store, host, task)
        if task.verb is Verb.PUBLISH:
            add_image(luc.agent.config, *names, owner=task.owner)
        return version, names

    change = Store.change
    monkeypatch.setattr(Store, "change", also_in_the_real_store)
    luc.root(r.SetQuota("anna", disk_gib=2))
    luc.anna(r.Run(file=TWO_VMS))
    luc.anna(r.TagVe("shop", ("old",)))
    for request in (r.Delete("shop.web", True), r.Delete("", True, ("old",)), r.Plan(file=ve_file("shop"))):
        with pytest.raises(Refused, match="the quota of anna"):
            luc.anna(request)
    luc.root(r.SetQuota("anna", disk_gib=4))
    luc.apply("anna", ve_file("shop"))
    luc.anna(r.Delete("shop", keep_disks=True))
    namesake = Context(luc.agent, Caller("anna", 0, frozenset(Permission)), lambda _: asyncio.sleep(0))
    luc.run(answer(namesake, r.Launch("mini", "vault")))
    luc.root(r.Delete("vault", keep_disks=True))
    assert {row.name for row in luc.anna(r.Images()).images} == {"mini", "shop-db", "shop-web"}
    assert {row.name for row in luc.bob(r.Images()).images} == {"mini"}


def test_a_plan_migrates_only_if_the_file_needs_it(luc: OwnedLuc) -> None:
    (host,) = luc.anna(r.Run(file=ve_file("shop"))).nodes
    banned = ve_file("shop", f'[constraints]\nplasma = "ban(db, {{@{host}}});"')
    request = r.Apply(file=banned, plan=luc.anna(r.Plan(file=banned)).plan)
    assert [type(step.action) for step in request.plan.actions] == [Migrate]
    with pytest.raises(Refused, match="does not need"):
        luc.anna(replace(request, file=ve_file("shop")))
    assert luc.anna(r.Ps())[0].node == host
    luc.anna(request)
    assert luc.anna(r.Ps())[0].node != host


def test_owners_share_the_image_workers_and_leave_some(
    luc: OwnedLuc, monkeypatch: pytest.MonkeyPatch
) -> None:
    owners, working, most = ("anna", "bob", "cleo", "dan"), Counter[str](), Counter[str]()
    for owner in owners[2:]:
        luc.root(r.AddUser(owner, Role.OPERATE))
        luc.root(r.SetQuota(owner))

    async def worker(_config: object, user: str, *_: object) -> None:
        groups = [user, "all", *["owners"] * (user in owners)]
        working.update(groups)
        most.update(working - most)
        await asyncio.sleep(10)
        working.subtract(groups)

    async def story() -> None:
        calls = [asyncio.create_task(luc.call(who, r.ImageInfo("mini"))) for who in sorted(owners * 3)]
        await asyncio.sleep(5)
        await asyncio.gather(*calls, *(luc.call("root", r.ImageInfo("mini")) for _ in range(3)))

    monkeypatch.setattr(image_worker, "run_worker", worker)
    luc.run(story())
    assert (most["all"], most["owners"], max(most[owner] for owner in owners)) == (8, 6, 2)


def test_a_seal_needs_quota_before_its_upload(luc: OwnedLuc) -> None:
    add_image(luc.agent.config, "shop.db")
    seal = "shop.db@seal-" + "1" * 16
    sizes = asyncio.run(sizes_of(luc.agent, ["shop.db", seal]))
    assert sizes[seal] == sizes["shop.db"] > 0
