"""Tags follow a site from its invitation to its removal."""

import re

import pytest

from lucos.api import requests as r
from lucos.common.errors import Refused
from lucos.sites.shared.tags import SITE_TAGS, site_tags
from support.cells import cells, in_loop


@pytest.mark.slow
@in_loop
async def test_sites_get_the_tags_of_their_invitation_and_lose_them_at_their_removal(tmp_path):
    async with cells(tmp_path, "paris") as net:
        paris, join = net["paris"], r.SiteJoin(*await net.invite("paris", ("shop",)))
        (token,) = re.findall(r"luc_\w+", "\n".join(await (await net.create("lyon")).call(join)))
        assert await site_tags(net["lyon"]) == {"lyon": ("shop",), "paris": ()}
        await paris.call(r.SiteLogout())
        with pytest.raises(Refused, match="admin's login"):
            await (await net.create("nice")).call(join)
        assert "nice" not in paris.sites.cells
        await paris.call(r.SiteLogin(token))
        await net["nice"].call(join)
        assert (await site_tags(net["lyon"]))["nice"] == ("shop",)
        await net.exchange()
        await paris.call(r.TagSites("lyon", remove=("shop",)))
        await net["lyon"].call(join)  # an established site gains nothing from a token
        await paris.call(r.RemoveSite("nice"))
        assert await SITE_TAGS.read(paris) == {}
