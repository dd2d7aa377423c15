"""The group web of anna, who has a quota of her own, and carl, who has none. bob is no member."""

import pytest

from lucos.api import requests as r
from lucos.api.web import Role
from lucos.common.errors import AlreadyExists, Forbidden, InputError, Refused, UnknownObject
from lucos.model.ve.edits import Edits
from support.web.owners import ve_file

WEB = "group:web"


@pytest.fixture
def luc(luc):
    luc.root(r.AddUser("carl", Role.OPERATE))
    luc.root(r.AddGroup("web", ("anna", "carl")))
    luc.root(r.SetQuota(WEB, cpus=2))
    luc.do("carl", r.Run(file=ve_file("shop", ve='tags = ["prod"]')))
    return luc


def owners(luc, who):
    return {row.name: row.owner for row in luc.do(who, r.Ves())}


def test_members_share_ves_and_a_quota_until_they_leave(luc):
    luc.anna(r.Launch("mini", "diary"))
    luc.do(f"anna@{WEB}", r.Launch("mini", "wiki"))
    assert owners(luc, "anna") == {"diary": "anna", "shop": WEB, "wiki": WEB}
    assert ({*owners(luc, "carl")}, owners(luc, "bob")) == ({"shop", "wiki"}, {})
    assert {row.owner: row.used_cpus for row in luc.anna(r.Quotas())} == {"anna": 1, WEB: 2}
    for who in ("carl", f"root@{WEB}"):
        with pytest.raises(Refused, match="quota of group:web is 2"):
            luc.do(who, r.Launch("mini", "third"))
    for who in (f"bob@{WEB}", "carl@anna"):
        with pytest.raises(Forbidden, match="cannot act for"):
            luc.do(who, r.Ves())

    assert luc.anna(r.Stop("DB"))[0].vm == "shop.db"
    luc.apply("anna", ve_file("shop", "memory_mib = 96"))
    luc.anna(r.Delete("wiki"))
    luc.anna(r.Undo("wiki"))
    assert owners(luc, "carl") == {"shop": WEB, "wiki": WEB}

    luc.root(r.SetGroup("web", remove=("anna",)))
    assert owners(luc, "anna") == {"diary": "anna"}
    with pytest.raises(UnknownObject):
        luc.anna(r.Stop("wiki"))


@pytest.mark.slow
def test_a_change_never_mixes_or_guesses_owners(luc):
    luc.anna(r.Run(file=ve_file("diary", ve='tags = ["prod"]')))
    luc.do("carl", r.CreateDisk("data", 1))
    luc.do("carl", r.CloneImage("mini", "base"))
    for request in (r.Stop("db"), r.Stop(tags=("prod",))):
        with pytest.raises(InputError, match="fits the owners anna"):
            luc.anna(request)
    assert [each.vm for each in luc.do(f"anna@{WEB}", r.Stop(tags=("prod",)))] == ["shop.db"]
    for request in (r.AttachDisk("data", "diary.db"), r.Launch("base", "mine")):
        with pytest.raises((UnknownObject, Forbidden)):
            luc.anna(request)
    luc.anna(r.AttachDisk("data", "shop.db"))
    assert {row.name: row.owner for row in luc.anna(r.Images()).images}["base"] == WEB
    luc.anna(r.DeleteImage("base"))
    with pytest.raises(Refused, match="quota of group:web"):
        luc.anna(r.Edit("shop", Edits(cpu=3)))
    luc.anna(r.Rename("shop", "store"))
    assert owners(luc, "carl") == {"store": WEB}

    luc.root(r.AddGroup("ops", ("carl",)))
    luc.root(r.SetQuota("group:ops"))
    with pytest.raises(InputError, match="fits the owners group:ops"):
        luc.do("carl", r.Launch("mini", "new"))
    with pytest.raises(UnknownObject):
        luc.do("carl", r.Stop("diary"))


@pytest.mark.slow
def test_a_reused_name_of_a_user_or_group_gets_nothing(luc):
    luc.root(r.RemoveUser("carl"))
    luc.root(r.AddUser("carl", Role.OPERATE))
    assert not owners(luc, "carl")
    for request in (r.AddGroup("web"), r.SetGroup("web", ("nobody",)), r.SetGroup("web", (), ("bob",))):
        with pytest.raises((AlreadyExists, UnknownObject)):
            luc.root(request)
    luc.root(r.RemoveGroup("web"))
    luc.root(r.AddGroup("web", ("bob",)))
    assert not owners(luc, "bob")
    with pytest.raises(Refused, match="namesake"):
        luc.root(r.SetQuota(WEB))


@pytest.mark.slow
def test_members_share_jobs(queue):
    queue.root(r.AddGroup("web", ("anna", "bob")))
    queue.root(r.SetQuota(WEB))
    queue.do(f"anna@{WEB}", r.Submit(files=(r.JobFile(ve_file("sums")),)))
    assert [row.user for row in queue.bob(r.Queue())] == [WEB]
    queue.bob(r.Cancel("sums"))
