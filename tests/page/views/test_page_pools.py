"""The pools of the hosts, and their dialogs."""

from dataclasses import replace

import pytest
from playwright.sync_api import expect
from visitor import check, done

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.model.vm.pools import PoolDisk, PoolRow

MOVING = PoolDisk("shop.db", moving_to="default", progress="40 % of 800 GiB")
COPIED = PoolDisk("5f0c9a1e77b2d340", True, progress="copying the disk for a failover: 12 % of 90 GiB")
ROWS = [
    PoolRow("default", "h1", "/var/lib/luc", 4 << 40, 3 << 40),
    PoolRow("fast", "h1", "/mnt/nvme", 2 << 40, 1 << 40, drain_to="default", disks=(MOVING,)),
    PoolRow("nas", "h1", "/mnt/nas", 9 << 40, 5 << 40, disks=(COPIED,), shared=True),
    PoolRow("fast", "h2", "/mnt/<b>nvme", problem="is not mounted"),
]


@pytest.mark.slow
def test_pools_are_listed_added_and_drained(simulated, visit, monkeypatch):
    asked = []

    async def answer(_context, request):
        asked.append(request)
        return ROWS

    for op in (requests.Pools, requests.AddPool, requests.DrainPool):
        monkeypatch.setitem(TABLE, op, replace(TABLE[op], handler=answer))
    page = visit(simulated, "#/storage?tab=pools")
    expect(page.get_by_role("row", name="<b>nvme")).to_contain_text("not mounted")
    expect(page.get_by_role("row", name="draining")).to_contain_text("40 %")
    check(page, "pools")
    assert done(page, "Add a pool", fields={"Name": "bulk", "Path": "/srv"}) == "luc pool add bulk /srv"
    assert (
        done(page.get_by_role("row", name="shared"), "Drain") == "luc pool drain nas --host h1 --to default"
    )
    assert {requests.AddPool("bulk", "/srv"), requests.DrainPool("nas", ("h1",))} <= {*asked}
