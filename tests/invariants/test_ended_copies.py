"""A site that returns stops a VE that was recovered from a copy which the site no longer updates."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from lucos.api import requests
from lucos.common.errors import Refused
from lucos.model.vefile import VeFile
from lucos.sites.copies import recovery
from lucos.sites.copies.controller import EXPIRY_S
from lucos.sites.copies.holder import DAY_S, ENDED_KEPT_S
from lucos.sites.copies.records import ENDED_COPIES, PROTECTED, RECOVERIES
from lucos.sites.shared.horizon import HORIZONS, RENEW_S
from support.history.draws import Command
from support.history.federated import LOST_AFTER_S, FederatedBackend
from support.history.observation import values_in
from support.history.site_agents import jump_wall_clock
from support.history.site_checks import CONTACT_S

BARE = '[ve]\nname = "a"\nimage = "mini"\n[[vm]]\nname = "x"\n'
COPIED = BARE + '[reliability]\nstandby = "every 1 min to hq"'
HQ, LYON = "h1", "h2"


class Shop:
    """lyon runs the VE, and hq has its copy."""

    def __init__(self, stack, others=()):
        self.sites = FederatedBackend(0, stack, dict.fromkeys(("hq", "lyon", *others), 1))
        self.wait = self.sites.pass_time
        self.type("lyon", requests.Run(file=VeFile(COPIED)))

    def type(self, site, *commands):
        for request in commands:
            if isinstance(request, requests.Plan):
                proposal = self.sites.ask(request, site)
                request = requests.Apply(file=request.file, plan=proposal.plan, revision=proposal.revision)
            command = Command(request, back=["a.x", "old.x"], site=site, typed_in=site)
            assert self.sites.perform([command], 0.0)[0].error == ""
            self.wait(60.0)

    def lose(self, site, outage="cut"):
        self.sites.set_outage(site, outage)
        self.wait(LOST_AFTER_S)

    def bring_back(self, site):
        self.sites.set_outage(site, "")
        self.wait(CONTACT_S)

    def lose_and_recover(self, name="", outage="cut", away_s=0.0):
        self.lose("lyon", outage)
        self.type("hq", requests.RecoverSite("lyon", "a", name=name, site_is_off=True))
        if name:  # the history's checks know only recoveries under the same name
            self.sites.invariants.runs.takeovers.clear()
        jump_wall_clock(away_s)
        self.bring_back("lyon")

    @property
    def running(self):
        return {vm: [*hosts] for vm, hosts in self.sites.fleet.running().items() if hosts}

    def records(self, host, table):
        return values_in(self.sites.luc.cell_of[host], table)


@pytest.fixture
def shop():
    with ExitStack() as stack:
        yield Shop(stack)


UNPROTECT, RENAME = requests.Plan(file=VeFile(BARE)), requests.Rename("a", "b", restart=True)
RECREATE = [requests.Delete("a"), requests.Run(file=VeFile(BARE))]


@pytest.mark.parametrize("outage", ["cut", "off"])
@pytest.mark.parametrize(
    "changes", [[UNPROTECT], [UNPROTECT, RENAME], RECREATE], ids=["unprotected", "renamed", "recreated"]
)
def test_the_ve_runs_once_after_a_recovery_from_an_ended_copy(shop, changes, outage):
    shop.type("lyon", *changes)
    shop.lose_and_recover(outage=outage)
    assert shop.running == {"a.x": [HQ]}


def test_the_order_stops_the_ve_only_once(shop):
    shop.type("lyon", UNPROTECT, RENAME)
    shop.lose_and_recover()
    shop.type("lyon", requests.Start("b"))
    shop.wait(CONTACT_S)
    assert shop.running == {"a.x": [HQ], "b.x": [LYON]}


def test_a_namesake_runs_on_if_the_old_copy_starts_under_another_name(shop):
    shop.type("lyon", *RECREATE)
    shop.lose_and_recover(name="old")
    assert shop.running == {"a.x": [LYON], "old.x": [HQ]}


def test_a_second_recovery_of_the_same_copy_stops_the_ve_again(shop):
    shop.lose_and_recover(name="old")
    shop.type("hq", requests.Delete("old"))
    shop.type("lyon", requests.Start("a"))
    assert shop.running == {"a.x": [LYON]}
    shop.lose_and_recover(away_s=DAY_S)
    assert shop.running == {"a.x": [HQ]}


def test_a_revoked_credential_does_not_stop_the_ve_a_second_time(shop):
    shop.lose_and_recover(name="old")
    shop.type("hq", requests.Delete("old"))
    shop.type("lyon", requests.Start("a"), requests.RevokeInSite("token:admin"))
    shop.lose_and_recover(name="old")
    assert shop.running == {"a.x": [LYON], "old.x": [HQ]}
    (before,) = shop.records(LYON, HORIZONS)
    jump_wall_clock(RENEW_S)
    shop.wait(CONTACT_S)
    assert shop.records(LYON, HORIZONS) != [before]


@pytest.mark.parametrize("changes", [[], [UNPROTECT]], ids=["current", "ended"])
def test_the_first_order_does_not_stop_a_ve_that_was_recovered_there_and_back(shop, changes):
    shop.type("lyon", *changes)
    shop.lose_and_recover()
    shop.sites.invariants.runs.takeovers.clear()
    shop.lose("hq")
    shop.type("lyon", requests.Delete("a"), requests.RecoverSite("hq", "a", site_is_off=True))
    shop.bring_back("hq")
    assert shop.running == {"a.x": [LYON]}
    (record,) = shop.records(LYON, PROTECTED)
    assert record.copied_s
    assert not record.error


def store_orders_as_release_0_4_0(monkeypatch):
    recovery_of = recovery.recovery_of
    monkeypatch.setattr(recovery, "recovery_of", lambda *it: replace(recovery_of(*it), held_as=""))


def test_a_renamed_ve_obeys_an_order_as_release_0_4_0_has_stored_it(shop, monkeypatch):
    store_orders_as_release_0_4_0(monkeypatch)
    shop.type("lyon", UNPROTECT, RENAME)
    shop.lose_and_recover()
    assert shop.running == {"a.x": [HQ]}


def test_an_ended_copy_is_not_recovered_while_its_vms_run_in_a_third_site():
    with ExitStack() as stack:
        shop = Shop(stack, ["nice"])
        shop.type("lyon", UNPROTECT, requests.Migrate("a", "nice"))
        shop.lose("lyon")
        with pytest.raises(Refused, match=r"nice/a\.x would run twice"):
            shop.sites.ask(requests.RecoverSite("lyon", "a", site_is_off=True))


def test_the_origin_remembers_one_copy_for_each_name(shop):
    shop.type("lyon", *[requests.Delete("a"), requests.Run(file=VeFile(COPIED))] * 3)
    assert len(shop.records(LYON, ENDED_COPIES)) == 1


def test_a_copy_is_remembered_although_another_ve_has_had_its_name_in_the_origin_alone(shop):
    shop.type("lyon", UNPROTECT, requests.Rename("a", "old", restart=True))
    shop.type("lyon", requests.Run(file=VeFile(COPIED.replace('"a"', '"b"'))))
    shop.lose("hq")
    shop.type("lyon", requests.Rename("b", "a", restart=True))
    shop.bring_back("hq")
    shop.type("lyon", requests.Delete("a"))
    shop.lose_and_recover()
    assert shop.running == {"a.x": [HQ]}


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True], ids=["current", "0.4.0"])
def test_the_order_ends_with_the_ve_that_it_has_stopped(shop, monkeypatch, is_old):
    if is_old:
        store_orders_as_release_0_4_0(monkeypatch)
    shop.type("lyon", UNPROTECT)
    shop.lose_and_recover()
    shop.type("lyon", requests.Delete("a"))
    assert shop.records(HQ, RECOVERIES)
    shop.wait(EXPIRY_S)
    assert not shop.records(HQ, RECOVERIES)


@pytest.mark.slow
def test_the_origin_remembers_a_copy_as_long_as_the_holder_has_it(shop):
    shop.type("lyon", UNPROTECT)
    shop.wait(EXPIRY_S)
    assert [it.ve for it in shop.records(LYON, ENDED_COPIES)] == ["a"]
    jump_wall_clock(ENDED_KEPT_S)
    shop.wait(2 * EXPIRY_S)
    assert not shop.records(LYON, ENDED_COPIES)
