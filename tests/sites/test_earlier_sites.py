"""Sites are upgraded one by one, and VMs must migrate between them meanwhile."""

from unittest.mock import AsyncMock

import pytest

from lucos.registry.releases import all_sites_upgraded
from support.cells import cells, in_loop

pytestmark = pytest.mark.slow


@in_loop
async def test_a_site_reports_its_upgrade_and_cannot_take_it_back(tmp_path, monkeypatch):
    monkeypatch.setattr("lucos.sites.exchange.SUMMARY_AGE_S", 0.0)
    monkeypatch.setattr("lucos.sites.exchange.all_upgraded", upgraded := AsyncMock(return_value=False))
    async with cells(tmp_path, "paris", "lyon") as net:
        for reported, known in ((False, False), (True, True), (False, True)):
            upgraded.return_value = reported
            await net.exchange()
            assert await all_sites_upgraded(net["paris"]) == known
