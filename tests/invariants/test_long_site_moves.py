"""What happens to a VE's checkpoints and standby copy while it moves for days. It starts in lyon."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from site_history import SITES
from test_moved_history import before
from test_signed_moves import play

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.environments.cargo.messages import Write
from lucos.environments.records.checkpoints import CHECKPOINTS
from lucos.environments.records.standbys import STANDBYS
from lucos.environments.records.ves import VES
from lucos.sites.copies.records import PROTECTED
from lucos.sites.handover import departure

pytestmark = pytest.mark.slow

TO_PARIS = 'durability = "every 1 min to paris"'


def before_sending(monkeypatch, vm, action):
    async def send(context, request, each, send=departure._send):
        if each == vm:
            await action()
        return await send(context, request, each)

    monkeypatch.setattr(departure, "_send", send)


async def numbers_in(history, site):
    return [it.number for it in await CHECKPOINTS.values(history.agent(site)) if not it.void]


def test_the_standby_copy_follows_although_the_login_has_ended(monkeypatch):
    async def story(history, luc):
        before_sending(monkeypatch, "shop.web", partial(luc, requests.SiteLogout()))
        assert (await luc(requests.Migrate("shop", "nice"))).ok
        await history.wait(80.0)
        (copy,) = (it for it in await STANDBYS.values(history.agent("paris")) if not it.ended_s)
        assert (copy.site, len(copy.arrived.disks)) == ("nice", 2)

    play(story, TO_PARIS)


def test_a_checkpoint_that_expires_during_its_copy_is_left_out(monkeypatch):
    async def story(history, luc):
        for _ in range(2):
            await luc(requests.Checkpoint("shop"))

        async def expire():
            await luc(requests.Forget("shop", 1), "lyon")
            await history.wait(30.0)

        before(monkeypatch, Write, expire)
        assert (await luc(requests.Migrate("shop", "nice"))).ok
        assert await numbers_in(history, "nice") == [2]

    play(story)


async def lose_during_move(history, luc, monkeypatch, site, vm, after_s):
    async def lose():
        await history.wait(after_s)
        assert not [it.error for it in await PROTECTED.values(history.agent(site)) if it.error]
        history.calm_s[site] = 1e9
        for host in SITES[site]:
            history.simulation.schedule(0.0, partial(history.luc.crash_host, host))
        await history.wait(1.0)

    before_sending(monkeypatch, vm, lose)
    with suppress(LucError):
        assert not (await luc(requests.Migrate("shop", "nice"))).ok
    await history.wait(120.0)


@pytest.mark.parametrize(
    ("lost", "next_vm", "vms"),
    [
        ("lyon", "shop.web", ["shop.web", "shop.db"]),
        ("lyon", "shop.db", ["shop.db"]),
        ("nice", "shop.db", ["shop.web"]),
    ],
)
def test_the_vms_of_a_site_that_is_lost_in_mid_move_are_recovered(monkeypatch, lost, next_vm, vms):
    async def story(history, luc):
        await lose_during_move(history, luc, monkeypatch, lost, next_vm, 80.0)
        (row,) = await luc(requests.RecoverSite(lost, site_is_off=True))
        assert not row.error
        ve = await VES.get(history.agent("paris"), "shop")
        assert ([vm.id for vm in ve.on], bool(ve.span)) == (vms, False)

    play(story, TO_PARIS)


def test_no_recovery_starts_a_vm_that_has_moved(monkeypatch):
    async def story(history, luc):
        await lose_during_move(history, luc, monkeypatch, "lyon", "shop.db", 0.0)
        with pytest.raises(LucError, match=r"nice/shop\.web would run twice"):
            await luc(requests.RecoverSite("lyon", "shop", site_is_off=True))

    play(story, TO_PARIS)


def test_a_tag_that_is_added_meanwhile_is_not_lost(monkeypatch):
    async def story(history, luc):
        before_sending(monkeypatch, "shop.web", partial(luc, requests.TagVe("shop", ("prod",)), "lyon"))
        with pytest.raises(LucError, match="has changed since"):
            await luc(requests.Migrate("shop", "nice"))
        await history.wait(30.0)
        assert not [it for it in await STANDBYS.values(history.agent("paris")) if it.site == "nice"]
        assert (await luc(requests.Migrate("shop", "nice"))).ok
        assert (await history.only_in("nice")).tags == ("prod",)

    play(story, TO_PARIS)


def test_the_trash_of_the_source_starts_no_second_vm():
    async def story(history, luc):
        await luc(requests.Delete("shop.web"), "lyon")
        assert (await luc(requests.Migrate("shop", "nice"))).ok
        with pytest.raises(LucError):
            await luc(requests.Undo("shop"), "lyon")
        await history.only_in("nice")

    play(story)
