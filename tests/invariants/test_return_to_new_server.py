"""paris runs a VE that it has recovered from the server that lyon replaces. Migrations need whole agents."""

import pytest
from migration_history import SHOP
from test_whole_moves import play  # noqa: F401

from lucos.api import requests
from lucos.api.auth.signing import Proof
from lucos.control.federation.directory import replaced_name
from lucos.environments.records.standbys import STANDBYS
from lucos.sites.copies.records import RECOVERIES, Recovery
from lucos.sites.spans import coordinator

pytestmark = pytest.mark.slow


def test_a_recovered_ve_migrates_back_and_the_sites_swap_roles(play, monkeypatch):  # noqa: F811
    async def story(history):
        paris = history.agent("paris")
        await paris.sites.remove(1, replaced_name("lyon", 1))
        await RECOVERIES.put(paris, "1/shop", Recovery("id", "shop", 1.0, Proof("", "", b""), finished=True))
        (row,) = (await paris.call(requests.ReplaceSite("lyon", restore=True))).ves
        assert not row.error
        assert (await history.only_in("lyon")).reliability.standby == "every 7 min to paris"
        assert [it.site for it in await STANDBYS.values(paris)] == ["lyon"]
        assert not (await paris.call(requests.ReplaceSite("lyon", restore=True))).ves

    monkeypatch.setattr("lucos.access.site_login.VALID_S", 1e9)  # outlasts the simulated date
    monkeypatch.setattr("lucos.sites.copies.steps.call_site", coordinator.call_site)
    monkeypatch.setattr("lucos.sites.copies.controller.SiteCopies._is_due", lambda *_: False)
    play(story, SHOP.replace("[reliability]\n", '[reliability]\nstandby = "every 7 min to lyon"\n'))
