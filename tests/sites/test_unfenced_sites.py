"""A lost site that returns stops its VEs, or the admin gets a warning and an alert."""

from contextlib import ExitStack

import pytest
from test_commands_from_afar import invitations  # noqa: F401
from test_head_office import log_in_with_new_password, office, protect  # noqa: F401
from test_site_recovery import alerts, rotate, story  # noqa: F401

from lucos.api import requests
from lucos.api.web import Role
from lucos.model.vefile import VeFile
from lucos.sites.shared.health import examine_shared_settings
from support.history.federated import LOST_AFTER_S, FederatedBackend
from support.history.site_checks import CONTACT_S

pytestmark = pytest.mark.slow

REPLACE = ["site replace lyon --yes --no-wait"]
RECOVER = ["site rm lyon --yes", "site recover lyon --yes"]
WARNING = "if lyon returns, its VMs may run twice"


@pytest.fixture
def sites(office, monkeypatch):  # noqa: F811
    monkeypatch.setattr("lucos.sites.verdicts.NOTE_S", 0.0)
    return office


def token_of_0_4_0(sites, monkeypatch):
    with monkeypatch.context() as release_0_4_0:
        release_0_4_0.setattr("lucos.sites.shared.replication.endorse", lambda *_: None)
        rotate(sites, "paris", "sites-admin", "second")
    rotate(sites, "paris", "second", "third")


def password_of_0_4_0(sites, monkeypatch):
    monkeypatch.setattr("lucos.sites.shared.replication.endorse", lambda *_: None)
    sites.luc("user add ben --role admin")
    log_in_with_new_password(sites, "a password of 0.4.0")


def new_token(sites, _=None):
    sites.cells.paris.call(requests.SiteLogin(sites.cells.paris.call(requests.ResetSiteAdmin())))
    sites.luc("site follow paris --yes", at="nantes")


def lyon_calls(sites):
    sites.run(sites.net.exchange("lyon"))
    for name in ("site-replacement", "site-verdicts"):
        sites.run(sites.net["lyon"].site_controllers[name].step())
    return sites.states("lyon")["shop.db"]


def diverged(sites, at="paris"):
    return " ".join(f"{it.text}; {it.fix}" for it in alerts(sites, at).values() if it.kind == "diverged")


@pytest.mark.parametrize("commands", [REPLACE, RECOVER])
def test_a_token_of_0_4_0_fences(sites, monkeypatch, commands):
    protect(sites)
    with sites.cells.lyon_cut():
        token_of_0_4_0(sites, monkeypatch)
        said = [*map(sites.luc, commands)]
    assert lyon_calls(sites) == "stopped"
    assert WARNING not in said[-1]
    assert not diverged(sites)


@pytest.mark.parametrize(("log_in", "commands"), [(new_token, REPLACE), (password_of_0_4_0, RECOVER)])
def test_an_unverifiable_order_warns_and_alerts_until_the_ve_stops(sites, monkeypatch, log_in, commands):
    protect(sites)
    with sites.cells.lyon_cut():
        log_in(sites, monkeypatch)
        for command in commands[:-1]:
            sites.luc(command)
        sites.run(sites.net["paris"].site_controllers["site-verdicts"].step())
        assert "before you confirm" in sites.luc(commands[-1].replace("--yes", ""), fails=True)
        assert "keep its hosts off" in sites.luc(commands[-1])
        assert not diverged(sites)
    assert lyon_calls(sites) == "running"
    assert "lyon is back, and runs shop; run luc stop shop as root" in diverged(sites)
    sites.period("lyon", "paris")
    assert "without a valid signature" in str(alerts(sites, "lyon"))
    sites.luc("stop shop", at="lyon")
    assert lyon_calls(sites) == "stopped"
    assert not diverged(sites)


def test_a_member_that_rejects_the_new_token_is_stopped_by_root(sites):
    protect(sites)
    with sites.cells.lyon_cut():
        new_token(sites)
        assert WARNING in sites.luc("site recover lyon --yes")
    sites.luc("--site lyon stop shop", fails=True)
    assert "as root there: luc stop shop" in diverged(sites)
    sites.luc("stop shop", at="lyon")
    assert sites.states("lyon") == {"shop.db": "stopped"}


def test_an_older_token_signs_a_replacement_again(sites):
    spare = sites.cells.paris.call(requests.CreateToken("spare", Role.GOVERN)).secret
    sites.luc(f"--site lyon run {sites.file('')}")
    sites.run(sites.net.exchange())
    with sites.cells.lyon_cut():
        new_token(sites)
        assert WARNING in sites.luc(*REPLACE)
    assert lyon_calls(sites) == "running"
    sites.cells.paris.call(requests.SiteLogin(spare))
    assert WARNING not in sites.luc(*REPLACE)
    assert lyon_calls(sites) == "stopped"
    assert not diverged(sites) + diverged(sites, "lyon")


def test_a_replaced_site_with_0_4_0_alerts_until_it_is_off_and_dismissed(sites):
    del sites.net["lyon"].sites._handlers["verdicts"]
    sites.run(sites.net.exchange("paris"))
    with sites.cells.lyon_cut():
        assert "it has release 0.4.0" in sites.luc(*REPLACE)
    with sites.cells.lyon_cut():
        assert "has not confirmed" in diverged(sites)
        sites.luc("--site paris site settings --dismiss")
        assert not diverged(sites)
    assert "has not confirmed" in diverged(sites)


def test_a_part_that_is_dropped_after_its_sites_removal_stops(sites):
    file = sites.file('sites = ["paris", "lyon"]', 'site = "lyon"\n[[vm]]\nname = "web"\nsite = "paris"')
    sites.luc(f"run {file}")
    with sites.cells.lyon_cut():
        sites.luc("site rm lyon --yes")
    assert not diverged(sites)
    assert WARNING not in sites.luc("ve drop-site shop lyon --lost")
    assert lyon_calls(sites) == "stopped"


def test_simulated_agents_report_a_return_by_themselves():
    def findings():
        sites.pass_time(CONTACT_S)
        return str(run(examine_shared_settings(hq)))

    with ExitStack() as stack:
        sites = FederatedBackend(0, stack, {"hq": 1, "lyon": 1})
        run, (hq, lyon) = sites.federation.run, sites.federation.agents.values()
        run(lyon.submit(requests.Run(file=VeFile('[ve]\nname = "till"\nimage = "mini"\n[[vm]]\nname = "x"'))))
        sites.set_outage("lyon", "cut")
        sites.pass_time(LOST_AFTER_S)
        run(hq.submit(requests.SiteLogin(run(hq.submit(requests.ResetSiteAdmin())))))
        run(hq.submit(requests.ReplaceSite("lyon", site_is_off=True)))
        assert WARNING in str(hq.warnings)
        sites.set_outage("lyon", "deaf")
        assert "lyon is back, and runs till" in findings()
        run(lyon.submit(requests.Stop("till")))
        assert "lyon is back" not in findings()
