"""paris is the head office. Nobody logs in at the shops, lyon and nantes."""

import re

import pytest
from msgspec.structs import replace
from test_commands_from_afar import invitations  # noqa: F401
from test_site_recovery import DISK, story  # noqa: F401
from test_spanning_ves import anna  # noqa: F401

from lucos.api import requests
from lucos.api.auth.sessions import salt_of
from lucos.api.passwords import signing_seed, verifiers
from lucos.api.requests import VeFile
from lucos.api.web import Role
from lucos.common.errors import Refused
from lucos.environments.accounts import ACCOUNTS
from lucos.environments.addresses.ve_networks import LAST_NUMBER
from lucos.environments.backups.records import SCHEDULES, Schedule, TagSchedule
from lucos.environments.records.standbys import STANDBYS
from lucos.hosts.lans.records import LANS, Lan
from lucos.model import Platform
from lucos.networks.settings import NETWORK_SETTINGS
from lucos.volumes.records import VOLUMES
from support.cells import cells

pytestmark = pytest.mark.slow

TO_PARIS, TO_NANTES = (f'durability = "every 7 min to {site}"' for site in ("paris", "nantes"))
PORT = '[[publish]]\nport = 8080\nto = "db:80"\n'


@pytest.fixture
def office(story, invitations, monkeypatch):  # noqa: F811
    monkeypatch.setattr("lucos.sites.replacement.controller.PROFILE_AGE_S", 0.0)
    story.cells.lyon.call(requests.SiteLogout())
    story.run(story.net.join("nantes"))
    story.run(story.net.exchange())
    return story


def held(office, site="paris"):
    copies = office.run(STANDBYS.values(office.net[site]))
    return [f"{it.site}/{it.ve.name}" for it in copies if it.arrived and not it.ended_s]


def recover(office, options="", *, fails=False):
    with office.cells.lyon_cut():
        return office.luc(f"site recover lyon --yes {options}", fails=fails)


@pytest.mark.parametrize(("setting", "holder"), [(TO_PARIS, "paris"), (TO_NANTES, "nantes")])
def test_commands_at_the_head_office_approve_the_copy(office, setting, holder):
    assert "not approved" not in office.luc(f"--site lyon run {office.file(setting, '')}")
    assert office.period("lyon", holder).disks.keys() == {"shop.db"}
    assert re.search(
        "approved a standby copy .* port 8080",
        office.luc(f"--site lyon apply {office.file(setting, DISK + PORT)} --yes"),
    )
    assert "not approved" not in office.luc("set lyon/shop.db --memory 512M --yes")
    copy = office.period("lyon", holder)
    assert (len(copy.disks), copy.unapproved) == (2, ())


def test_a_shop_alone_neither_starts_a_copy_nor_widens_its_privileges(office):
    assert "luc site protect lyon/shop" in office.luc(f"run {office.file(TO_PARIS, '')}", at="lyon")
    assert "holds no copy of it yet" in office.luc("set lyon/shop.db --memory 512M --yes")
    assert office.period("lyon", "paris") is None
    office.luc("site protect lyon/shop")
    office.luc(f"apply {office.file(TO_PARIS, DISK + PORT)} --yes", at="lyon")
    copy = office.period("lyon", "paris")
    many = "".join(DISK.replace("data", f"data{number}") for number in range(5))
    office.luc(f"apply {office.file(TO_PARIS, DISK + many + PORT)} --yes", at="lyon")
    assert office.period("lyon", "paris") == copy
    assert "disks that its approval covers" in office.luc("info lyon/shop")
    assert "it has got port 8080" in recover(office, fails=True)
    recover(office, "--approve")
    assert office.states("paris") == {"shop.db": "running"}


def test_the_copy_follows_renames_and_a_rename_during_a_cut_is_fenced(office):
    office.luc(f"--site lyon run {office.file(TO_PARIS)}")
    office.period("lyon", "paris")
    office.luc("rename shop till --yes", at="lyon")
    assert office.period("lyon", "paris").disks.keys() == {"till.db", "data+disk"}
    assert held(office) == ["lyon/till"]
    with office.cells.lyon_cut():
        office.luc("rename till kiosk --yes", at="lyon")
        office.luc("site recover lyon --yes")
    office.period("lyon", "paris")
    assert office.states("paris") | office.states("lyon") == {"till.db": "running", "kiosk.db": "stopped"}


def test_an_owners_copy_counts_against_the_share_in_the_holder(office, anna):  # noqa: F811
    def file(size_gib, ve='durability = "every 5 min to lyon"'):
        return VeFile(office.file(ve, DISK.replace("= 1", f"= {size_gib}")).read_text())

    office.luc("quota set token:anna --cpus 8 --disk-gib 8 --share paris=3 --share lyon=1")
    anna(requests.Run(file=file(3)))
    assert office.period() is None
    with pytest.raises(Refused, match="in lyon"):
        anna(requests.ProtectVe("shop"))
    office.luc("quota set token:anna --disk-gib 16")
    anna(requests.ProtectVe("shop"))
    assert office.period().unapproved == ()
    with pytest.raises(Refused, match="in lyon"):
        anna(requests.CreateDisk("more", size_gib=2), "lyon")
    anna(requests.ProtectVe("shop", "paris", undo=True), "lyon")
    anna(requests.CreateDisk("more", size_gib=2), "lyon")


def protect(office, setting=TO_PARIS, holder="paris"):
    office.luc(f"--site lyon run {office.file(setting)}")
    office.period("lyon", holder)
    office.run(office.net.exchange())


def lose_lyon(office, *commands):
    """The old server stays as `old`."""
    with office.cells.lyon_cut():
        said = [office.luc(command) for command in (*commands, "site replace lyon --yes --no-wait")]
    office.net["old"] = office.net.pop("lyon")
    return said[-1]


def test_a_ve_is_recovered_in_a_third_site_and_copied_to_the_head_office(office):
    protect(office, TO_NANTES, "nantes")
    assert "in nantes" in recover(office)
    assert office.states("nantes") | office.states("paris") == {"shop.db": "running"}
    assert office.states("lyon") == {"shop.db": "stopped"}
    office.period("nantes", "paris")
    assert held(office) == ["nantes/shop"]
    assert "recovered already" in recover(office, fails=True)


def test_a_returning_site_holds_the_copy_of_its_recovered_ve(office):
    protect(office)
    assert "no standby copy until lyon is back" in recover(office)
    office.period("paris", "lyon")
    assert (held(office, "lyon"), held(office, "nantes")) == (["paris/shop"], [])
    office.luc("set paris/shop.db --memory 512M --yes")
    assert office.period("paris", "lyon").ve.vms[0].memory_mib == 512


@pytest.mark.parametrize(("setting", "holder"), [(TO_PARIS, "paris"), (TO_NANTES, "nantes")])
def test_a_new_server_takes_over_and_the_old_one_is_fenced(office, setting, holder):
    office.luc("--site lyon network deny 10.20.0.0/16")
    office.luc("--site lyon launch mini kiosk")
    office.luc("site tag lyon south")
    protect(office, setting, holder)
    assert "lyon answers" in office.luc("site replace lyon --yes", fails=True)
    said = lose_lyon(office)
    assert "TOKEN --site lyon --autonomous" in said
    assert f"lyon will get shop from {holder}" in said
    office.run(office.net.join("lyon"))
    office.disks_max = 1
    assert "the store is full" in office.luc("site replace lyon", fails=True)
    with office.cells.lyon_cut():
        assert "--again" in office.luc("site replace lyon --yes", fails=True)
    office.disks_max = 9
    assert "warning" not in office.luc("site replace lyon")
    assert "10.20.0.0/16" in office.luc("--site tag:south network show")
    assert (office.states("lyon"), office.states(holder)) == ({"shop.db": "running"}, {})
    assert "10.20.0.0/16" in office.run(NETWORK_SETTINGS.get(office.net["lyon"])).denied
    office.period("lyon", holder)
    assert held(office, holder) == ["lyon/shop"]
    assert "nothing is left" in office.luc("site replace lyon")

    office.period("old", holder)
    assert office.states("old") == {"shop.db": "stopped", "kiosk.kiosk": "running"}
    office.run(office.net.exchange())
    office.run(office.net["old"].site_controllers["site-replacement"].step())
    assert {*office.states("old").values()} == {"stopped"}
    assert office.states("lyon") == {"shop.db": "running"}


def test_one_command_waits_for_the_join_and_a_second_loss_needs_no_new_copy(office, monkeypatch):
    def join_meanwhile(*_):
        yield 0
        office.net.heal("lyon")
        del office.net["lyon"]
        office.run(office.net.join("lyon"))
        yield 1

    monkeypatch.setattr("lucos.cli.commands.sites.standby.Attempts", join_meanwhile)
    protect(office)
    for _ in range(2):
        with office.cells.lyon_cut():
            assert "lyon has shop from paris" in office.luc("site replace lyon --yes")
        assert office.states("lyon") == {"shop.db": "running"}


def test_a_copy_that_the_lost_site_has_not_announced_needs_its_holder_named(office, monkeypatch):
    async def approved_elsewhere(*_):
        pass

    monkeypatch.setattr("lucos.sites.copies.approval.note_partners", approved_elsewhere)
    office.luc(f"--site lyon run {office.file(TO_NANTES)}")
    office.period("lyon", "nantes")
    assert "--from nantes" in lose_lyon(office)
    office.run(office.net.join("lyon"))
    assert "nothing is left" in office.luc("site replace lyon")
    assert "lyon has shop" in office.luc("site replace lyon --from nantes")


def test_the_old_server_is_fenced_after_a_token_rotation_but_not_without_a_signature(office, monkeypatch):
    def old_server_asks():
        office.run(office.net.exchange("lyon"))
        office.run(office.net["lyon"].site_controllers["site-replacement"].step())
        return office.states("lyon")["kiosk.kiosk"]

    office.luc("--site lyon launch mini kiosk")
    with office.cells.lyon_cut():
        secret = office.cells.paris.call(requests.CreateToken("next", Role.GOVERN)).secret
        office.cells.paris.call(requests.SiteLogin(secret))
        office.luc("token rm sites-admin")
        office.luc("site replace lyon --yes --no-wait")
    with monkeypatch.context() as withheld:
        withheld.setattr("lucos.sites.shared.endorsements.is_grant", lambda _: False)
        assert old_server_asks() == "running"
    assert old_server_asks() == "stopped"
    office.luc("start kiosk", at="lyon")
    assert old_server_asks() == "running"


def log_in_with_new_password(office, password):
    password_hash, key = verifiers(password)
    office.cells.paris.call(requests.SetPassword("ben", password_hash, key))
    office.cells.paris.call(
        requests.SiteLogin(name="ben", seed=signing_seed(password, salt_of(password_hash)))
    )
    return salt_of(password_hash)


@pytest.mark.parametrize(
    ("commands", "controller"),
    [
        (["site replace lyon --yes --no-wait"], "site-replacement"),
        (["site rm lyon --yes", "site recover lyon --yes"], "site-verdicts"),
    ],
)
def test_a_password_that_is_newer_than_the_loss_fences_the_old_server(office, commands, controller):
    protect(office)
    with office.cells.lyon_cut():
        office.luc("user add ben --role admin")
        salts = [log_in_with_new_password(office, it) for it in ("the first password", "the second password")]
        office.luc("token rm sites-admin")
        for command in commands:
            office.luc(command)
    office.run(office.net.exchange("lyon"))
    office.run(office.net["lyon"].site_controllers[controller].step())
    assert office.states("lyon") == {"shop.db": "stopped"}
    told = office.run(office.net["lyon"].sites.call("paris", "shared.endorsements", (0, "", 0, ""), list))
    assert [salt for salt in salts if salt in str(told)] == []


def set_lans(office, site, *lans):
    cluster = office.net[site].luc
    cluster._host = replace(cluster._host, platform=Platform(lans=lans))
    for name in cluster.names:
        cluster.simulation.nodes[name].crash()
        cluster.simulation.nodes[name].start()
    cluster.simulation.run(cluster.simulation.now_s + 30)


def test_a_shop_survives_its_loss_only_while_the_standby_site_has_its_lan(office, monkeypatch):
    def verdict():
        office.period("lyon", "paris")
        return next(it.site_loss for it in office.cells.lyon.call(requests.SiteLs()) if it.name == "lyon")

    monkeypatch.setattr("lucos.sites.copies.obstacles.AGE_S", 0.0)
    set_lans(office, "lyon", "tills")
    file = office.file(TO_PARIS, 'lan = "tills"')
    office.luc(f"--site lyon run {file}")
    with monkeypatch.context() as release_0_4_0:
        release_0_4_0.delitem(office.net["paris"].sites._handlers, "standby.obstacles")
        assert verdict().survives is None
    assert verdict().survives is False
    assert "paris could not start it: shop.db asks for the LAN tills" in office.luc("info lyon/shop")
    assert "the LAN tills" in recover(office, fails=True)
    set_lans(office, "paris", "tills")
    assert verdict().survives
    set_lans(office, "paris")
    assert "the LAN tills" in verdict().why


def test_planning_a_shops_file_at_the_head_office_suggests_the_site_option(office):
    office.luc(f"--site lyon run {office.file('', '')}")
    file = office.file(TO_PARIS, "")
    assert "luc --site SITE" in office.luc(f"plan {file}", fails=True)
    office.luc(f"--site lyon plan {file}")


@pytest.fixture
def two_hosts(monkeypatch):
    monkeypatch.setattr("support.cells.served.cells", lambda *names, **_: cells(*names, hosts=2))


def test_a_recovered_ve_gets_a_replica(two_hosts, office):
    standby = '[reliability]\nstandby = "every 7 min to paris"'
    protect(office, f'durability = "replicated"\n{standby}')
    recover(office, "--standby nantes")
    simulation = office.net["paris"].luc.simulation
    simulation.run(simulation.now_s + 120)
    assert [bool(it.current.replica) for it in office.run(VOLUMES.values(office.net["paris"]))] == [
        True,
        True,
    ]
    assert office.period("paris", "nantes")


def test_a_removed_site_rejoins_from_its_backup_with_its_share_and_holds_copies_again(office, anna):  # noqa: F811
    office.luc(f"run {office.file()}")
    last_number = office.run(LAST_NUMBER.get(office.net["lyon"]))
    lose_lyon(office, "site rm lyon --yes")
    restored = office.run(office.net.create("lyon"))
    office.luc("launch mini kiosk", at="lyon")
    with pytest.raises(Refused, match="has VEs"):
        office.run(office.net.join("lyon"))
    office.run(LAST_NUMBER.update(restored, "", lambda _: last_number))
    office.run(office.net.join("lyon"))
    office.luc("site replace lyon")
    assert office.period()
    assert "lyon" in office.run(ACCOUNTS.get(restored, "token:anna")).division.shares


def test_a_recovered_ve_is_due_to_move_back_but_not_its_namesake(office):
    protect(office)
    own = f"run {office.file('', '')}"
    said = lose_lyon(office, "site recover lyon --yes", "rename paris/shop till --yes", own)
    assert "will get till from paris, with its current data" in said
    assert "will get shop" not in said


def test_a_setting_that_cannot_be_restored_yet_stays_due(office):
    schedule = TagSchedule("till", Schedule(every="1 d"))
    office.run(SCHEDULES.put(office.net["lyon"], "/till", schedule))
    office.run(LANS.put(office.net["lyon"], "tills", Lan("tills", "eth9", 7)))
    office.run(office.net.exchange())
    assert "will get the LAN tills on eth9" in lose_lyon(office)
    office.run(office.net.join("lyon"))
    for _ in range(2):
        assert "lyon lacks backups of the tag till" in office.luc("site replace lyon")


def test_a_spanning_ve_gets_its_part_on_the_new_server_by_its_file(office):
    file = office.file('sites = ["paris", "lyon"]', '[[vm]]\nname = "web"\nsite = "lyon"\n')
    office.luc(f"run {file}")
    lose_lyon(office)
    office.run(office.net.join("lyon"))
    office.luc("site replace lyon")
    office.luc(f"apply {file} --yes")
    assert office.states("lyon") == {"shop.web": "running"}


def test_the_copy_continues_after_a_vm_with_a_port_and_a_rule_is_removed(office):
    web = '[[vm]]\nname = "web"\n[constraints]\nplasma = "gather({web, db});"\n' + PORT.replace("db", "web")
    office.luc(f"--site lyon run {office.file(TO_PARIS, web)}")
    office.luc("rm lyon/shop.web --yes")
    assert office.period("lyon", "paris").disks.keys() == {"shop.db"}
    assert "the copy lacks shop.web" in recover(office)


def test_a_twin_from_the_same_backup_does_not_pass_for_the_lost_ve(office, monkeypatch):
    monkeypatch.setattr("lucos.sites.copies.holdings._identities", lambda _: ("shop.db same-uuid",))
    monkeypatch.setattr("lucos.sites.copies.holdings.CLOCK_SKEW_S", 0.0)
    office.luc(f"--site nantes run {office.file(TO_PARIS)}")
    office.period("nantes", "paris")
    protect(office)
    assert "lyon will get shop from paris" in lose_lyon(office)


def test_the_name_finds_the_recovered_ve(office, monkeypatch):
    monkeypatch.setattr("lucos.sites.names.search.ANSWER_S", 60.0)
    monkeypatch.setattr("lucos.sites.exchange.SUMMARY_AGE_S", 0.0)
    protect(office, TO_NANTES, "nantes")
    with office.cells.lyon_cut():
        office.run(office.net.exchange())
        assert "lyon/shop" in office.luc("ps")
        office.luc("site recover lyon --yes")
        office.run(office.net.exchange())
        assert "lyon/shop" not in office.luc("ps")
        assert "at the site nantes" in office.luc("pause shop")
    assert "at the site nantes" in office.luc("resume shop")
