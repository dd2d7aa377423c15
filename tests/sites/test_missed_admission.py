"""The primary admits a site during a cut, and is then lost."""

import re

import pytest

from lucos.api import requests
from lucos.sites.health import examine_sites
from support.cells import cells, in_loop


@pytest.mark.slow
@in_loop
async def test_doctor_leads_a_site_to_a_new_primary_that_has_missed_its_admission(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        net.cut("lyon")
        await net.join("nice")
        net.cut("paris")
        net.heal("lyon")
        lyon, nice = net["lyon"], net["nice"]
        for agent in (lyon, nice):
            await agent.call(requests.SiteLogin(*re.findall(r"luc_\w+", "".join(net.printed))))
        await lyon.call(requests.PromoteSite())
        await lyon.call(requests.RemoveSite("paris"))
        await net.exchange("lyon", "nice")
        (fix,) = (each.fix for each in await examine_sites(nice) if "the site lyon" in each.text)

        await nice.call(requests.SiteJoin(*await net.invite("lyon")))
        await net.exchange("nice")
        await nice.call(requests.AddUser("anna"))
        assert (nice.sites.others, lyon.sites.others) == (["lyon"], ["nice"])
        assert ("--site nice --autonomous" in fix, "site rm" in fix) == (True, False)
