"""Tags follow a site from its invitation to its removal."""

import re
from dataclasses import replace

import pytest

from lucos.access.dispatch import answer
from lucos.access.signatures import token_signer
from lucos.api import requests as r
from lucos.common.errors import Refused
from lucos.control.context import Caller, Context, drop_event
from lucos.sites.shared.tags import SITE_TAGS, site_tags
from support.cells import cells, in_loop


async def invited(net, site, caller):
    await net.invite(site)
    invitation = await answer(Context(net[site], caller, drop_event), r.Invite(("shop",)))
    return r.SiteJoin(invitation.address, invitation.token)


@pytest.mark.slow
@in_loop
async def test_the_inviting_admin_signs_the_tags_while_root_is_logged_out(tmp_path):
    async with cells(tmp_path, "paris", "lyon") as net:
        (token,) = re.findall(r"luc_\w+", "\n".join(net.printed))
        await net["paris"].call(r.SiteLogout())
        with pytest.raises(Refused, match="admin's login"):
            await net["paris"].call(r.Invite(("shop",)))
        join = await invited(net, "paris", replace(Caller.local(0), signer=token_signer(token)))
        await (await net.create("nice")).call(join)
        assert (await site_tags(net["nice"]))["nice"] == ("shop",)


@pytest.mark.slow
@in_loop
async def test_sites_get_the_tags_of_their_invitation_and_lose_them_at_their_removal(tmp_path):
    async with cells(tmp_path, "paris") as net:
        paris, join = net["paris"], await invited(net, "paris", Caller.local(0))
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
