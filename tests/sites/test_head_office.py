"""paris is the head office. Nobody logs in at the shops, lyon and nantes."""

import pytest

from lucos.api import requests
from lucos.api.requests import VeFile
from lucos.common.errors import Refused
from lucos.environments.records.standbys import STANDBYS
from sites.test_site_recovery import DISK, story  # noqa: F401
from sites.test_spanning_ves import anna  # noqa: F401

pytestmark = pytest.mark.slow

TO_PARIS, TO_NANTES = (f'durability = "every 7 min to {site}"' for site in ("paris", "nantes"))
PORT = '[[publish]]\nport = 8080\nto = "db:80"\n'


@pytest.fixture
def office(story):  # noqa: F811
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
    assert "not approved" not in office.luc(f"--site lyon apply {office.file(setting, DISK + PORT)} --yes")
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
