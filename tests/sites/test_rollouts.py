"""An administrator runs a till in every shop, and changes it in waves."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.api import requests as r
from lucos.api.web import Role
from lucos.common.errors import OperationFailed, Refused
from lucos.environments.records.standbys import STANDBYS
from lucos.environments.records.ves import VES
from lucos.model.ve.edits import Edits
from lucos.model.vefile import VeFile
from lucos.sites.copies import transfer
from lucos.sites.divergence import reported_faults
from lucos.sites.rollouts import evidence, peers, standby
from lucos.sites.rollouts.records import ROLLOUT_FILES, ROLLOUT_REPORTS, ROLLOUTS
from support.chain_terminal import chain_terminal
from support.history import site_agents
from support.history.site_agents import jump_wall_clock

pytestmark = pytest.mark.slow

APPLY = "apply till.luc --yes --timeout 900"
BAD, FAILED = 3, OperationFailed.exit_code
OTHER_TILL = VeFile('[ve]\nname = "till"\nimage = "v1"\n[[vm]]\nname = "old"\nmemory_mib = 256\n')


def write(cpu=1, values="memory = 256", sites="tag:shop", window="", more=""):
    Path("till.luc").write_text(
        f'[ve]\nname = "till"\nimage = "v1"\neach_site = "{sites}"\n'
        f'[[vm]]\nname = "pos"\ncpu = {cpu}\nmemory_mib = "{{{{ site.memory }}}}"\ncheck = "agent"\n'
        '[[disk]]\nname = "sales"\nvm = "pos"\nimage = "prices"\n'
        f'[update]\ntimeout_s = 20\nhealthy_s = 4\nwindow = "{window}"\n[site]\n{values}\n{more}'
    )


def cpus(chain):
    return [sum(guest.spec.cpu for guest in chain.guests(site).values()) for site in chain.shops]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def chain():
    with chain_terminal(3, offices=("hq", "depot")) as chain:
        write()
        chain.luc("run till.luc --timeout 300")
        assert cpus(chain) == [1, 1, 1]
        yield chain


def test_a_good_change_reaches_all_shops_a_bad_one_the_first_and_undo_returns(chain):
    write(2)
    assert "luc apply" in chain.luc("run till.luc", 2)
    assert chain.luc("plan till.luc").count("1 -> 2") == 1
    chain.luc(APPLY)
    assert cpus(chain) == [2, 2, 2]
    assert "has this file already" in chain.luc(APPLY)

    write(BAD)
    assert "failed in shop2" in chain.luc(f"{APPLY} --waves shop2", FAILED)
    chain.wait(120)
    assert (cpus(chain), chain.ran_bad) == ([2, 2, 2], {"shop2"})
    alerts = {(it.site, it.fault.fix) for it in chain.run(reported_faults(chain.agent("hq")))}
    assert ("shop2", "luc rollout show till") in alerts
    assert "stopped, as shop2 has failed" in chain.luc("rollout show till")
    chain.luc("rollout resume till", FAILED)
    assert chain.ran_bad == {"shop2"}

    write(4)
    image = chain.guests("shop3")["till.pos"].spec.image
    chain.cluster.cell_of["hq"].pins.versions.update(["v1", "prices"])
    chain.luc(APPLY)
    assert chain.guests("shop3")["till.pos"].spec.image != image
    chain.luc("rollout undo till --yes --timeout 300")
    assert cpus(chain) == [2, 2, 2]
    assert chain.guests("shop3")["till.pos"].spec.image == image
    assert "2 (4 undone)" in chain.luc("rollout ls")


def test_mistakes_name_their_site_before_anything_changes(chain):
    for key in ("lan", "pool"):
        write(f'1\n{key} = "nowhere"')
        assert "shop1, shop2, shop3 cannot take till" in chain.luc("plan till.luc", Refused.exit_code)
    write(2, sites="tag:shops")
    assert "did you mean tag:shop" in chain.luc(APPLY, 2)
    write(2, "shop1.memory = 256\nshop3.memory = 256")
    assert "for shop2: the file has no value for site.memory" in chain.luc(APPLY, 2)
    write(2, "memory = 256\nshop2.memroy = 512")
    assert "memroy of [site.shop2]; did you mean memory?" in chain.luc(APPLY, 2)
    write(2, "memory = 256\nshpo2.memory = 512")
    assert "[site.shpo2] names no site; did you mean shop2?" in chain.luc(APPLY, 2)
    write(2, more="[site.shop22]\nmemory = 512")
    assert "joins_later = true" in chain.luc(APPLY, 2)
    write(2, more="[site.shop22]\nmemory = 512\njoins_later = true\n[site.depot]\nmemory = 512")
    assert "values for depot" in chain.luc("plan till.luc")
    write(2, "memory = 256\nshop3.memory = 64000")
    assert "luc apply till.luc --skip-blocked" in chain.luc("plan till.luc", Refused.exit_code)
    assert "does not select hq" in chain.luc(f"{APPLY} --waves hq", 2)
    assert "shop3 cannot take till" in chain.luc(APPLY, Refused.exit_code)
    assert chain.call("hq", r.ShowRollout("till")).revision == 1
    assert "shop3" in chain.luc(f"{APPLY} --skip-blocked", FAILED)
    assert cpus(chain) == [2, 2, 1]


def test_the_next_shop_replaces_a_lost_canary_and_a_cut_off_shop_does_not(chain):
    write(BAD)
    chain.cluster.cut(["shop3"])
    chain.luc(f"{APPLY} --detach --waves shop3")
    chain.cluster.crash_host("shop1")
    chain.wait(500)
    assert "shop2" not in chain.ran_bad
    chain.wait(280)
    assert chain.states() == {"shop1": "unreachable", "shop2": "failed", "shop3": "unreachable"}
    chain.cluster.heal()
    chain.wait(120)
    assert "shop3" not in chain.ran_bad


def test_a_shop_that_is_cut_off_while_it_waits_does_not_take_itself_for_the_canary(chain):
    write(BAD)
    chain.luc(f"{APPLY} --detach")
    chain.wait(5)
    chain.cluster.cut(["shop2"])
    chain.wait(750)
    chain.cluster.heal()
    chain.wait(120)
    assert chain.ran_bad == {"shop1"}


def test_a_rollout_ends_without_the_primary_and_a_cut_shop_catches_up_months_later(chain):
    chain.cluster.cut(["shop3"])
    write(2)
    assert "no result from shop3" in chain.luc(APPLY)
    write(4)
    chain.luc(f"{APPLY} --detach")
    chain.cluster.crash_host("hq")
    assert chain.until(lambda: cpus(chain) == [4, 4, 1])
    jump_wall_clock(90 * 86_400)
    chain.cluster.heal()
    assert chain.until(lambda: cpus(chain) == [4, 4, 4])


def test_a_pause_needs_no_primary(chain):
    chain.call("depot", r.SiteLogin(chain.call("hq", r.CreateToken("boss", Role.GOVERN)).secret))
    write(2)
    Path("till.luc").write_text(Path("till.luc").read_text().replace("healthy_s = 4", "healthy_s = 60"))
    chain.luc(f"{APPLY} --detach")
    chain.until(lambda: 2 in cpus(chain))
    chain.cluster.cut(["hq"])
    chain.site = "depot"
    assert "paused" in chain.luc("rollout pause till")
    chain.wait(150)
    assert cpus(chain) == [2, 1, 1]
    chain.cluster.heal()
    chain.wait(30)
    chain.luc("rollout resume till --timeout 300")
    assert cpus(chain) == [2, 2, 2]


def test_a_new_shop_gets_the_last_good_revision_and_no_removal_deletes_a_ve(chain):
    write(BAD)
    chain.luc(APPLY, FAILED)
    chain.tag(["depot"])
    assert chain.until(lambda: chain.guests("depot"))
    chain.tag(["shop3"], ())
    assert "luc rm shop3/till" in chain.luc("rollout show till")
    chain.wait(30)
    assert "luc --site depot,shop1,shop2,shop3 rm till" in chain.luc("rollout rm till --yes")
    jump_wall_clock(7200)
    chain.wait(30)
    assert (cpus(chain), chain.ran_bad) == ([1, 1, 1], {"shop1"})
    assert not chain.run(ROLLOUT_REPORTS.records(chain.agent("shop1")))
    chain.luc("apply till.luc --yes", Refused.exit_code)


def test_local_changes_last_until_an_apply_and_a_namesake_needs_consent(chain):
    chain.call("shop1", r.Edit("till", Edits(cpu=2)))
    chain.call("shop2", r.Delete("till"))
    chain.call("shop3", r.Rename("till", "mine", restart=True))
    chain.call("depot", r.Run(file=OTHER_TILL))
    chain.tag(["depot"])
    chain.wait(40)
    assert chain.states() == {"shop1": "done", "shop2": "left", "shop3": "left", "depot": "blocked"}
    assert "depot cannot take till" in chain.luc(APPLY, Refused.exit_code)
    assert [*chain.guests("depot")] == ["till.old"]
    chain.luc(f"{APPLY} --adopt")
    assert chain.record("shop1", VES, "till").vms[0].cpu == 1
    guests = [[*chain.guests(site)] for site in ("shop2", "shop3", "depot")]
    assert guests == [["till.pos"], ["mine.pos"], ["till.pos"]]


def test_a_value_of_one_shop_restarts_no_other_and_a_failed_shop_can_be_skipped(chain):
    before = chain.guests("shop1")["till.pos"]
    write('"{{ site.cpu }}"', "memory = 256\ncpu = 1\nshop2.cpu = 3\nshop3.cpu = 2")
    assert "wave 1: shop2" in chain.luc(APPLY, FAILED)
    chain.wait(60)
    assert cpus(chain) == [1, 1, 1]
    chain.luc("rollout resume till --skip-failed --timeout 300")
    assert cpus(chain) == [1, 1, 2]
    assert chain.guests("shop1")["till.pos"] is before


def test_a_shop_waits_for_its_window_and_keeps_its_place(chain):
    write(2, window="Wed 03:00-03:01")
    assert "in the window Wed 03:00-03:01" in chain.luc(f"{APPLY} --detach")
    chain.wait(120)
    assert chain.states() == {"shop1": "scheduled", "shop2": "waiting", "shop3": "waiting"}
    assert chain.luc("rollout resume till --timeout 5", FAILED).count("Ctrl-C") == 1
    chain.luc("rollout undo till --yes --timeout 60")
    assert cpus(chain) == [1, 1, 1]


def test_only_selected_sites_get_the_file_and_a_result_counts_only_for_its_signer(chain):
    depot, shop = chain.agent("depot"), chain.agent("shop1")
    rollout = chain.run(ROLLOUTS.get(depot, "till"))
    with pytest.raises(Refused):
        chain.run(depot.sites.call("hq", peers.FILE, rollout.current.digest, str))
    assert not chain.run(ROLLOUT_FILES.records(depot))
    signed = evidence.own_result(depot, rollout, "broken")
    for offered in (signed, replace(signed, results={"shop2": signed.results["depot"]})):
        assert not chain.run(evidence.learn(shop, rollout, offered)).results


def test_an_undo_restores_a_canary_in_which_a_later_revision_waits_for_its_window(chain):
    write(2, window="{{ site.window }}", values='memory = 256\nwindow = "Wed 03:00-03:01"\nshop1.window = ""')
    chain.luc(f"{APPLY} --detach")
    assert chain.until(lambda: chain.states()["shop1"] == "done", 120, 10)
    write(4, window="Wed 03:00-03:01")
    chain.luc(f"{APPLY} --detach")
    assert chain.until(lambda: chain.states()["shop1"] == "scheduled", 120, 10)
    chain.luc("rollout undo till --yes --timeout 120")
    assert (cpus(chain), chain.record("shop1", VES, "till").restored) == ([1, 1, 1], 1)


def test_the_plan_tells_how_to_change_a_setting_without_the_newer_image(chain):
    image = chain.guests("shop1")["till.pos"].spec.image
    chain.cluster.cell_of["hq"].pins.versions.update(["v1"])
    write(2)
    assert 'write "v1@1"' in chain.luc("plan till.luc")
    Path("till.luc").write_text(Path("till.luc").read_text().replace('"v1"', '"v1@1"'))
    assert "boot disk" not in chain.luc(APPLY)
    assert chain.guests("shop1")["till.pos"].spec.image == image


def test_the_file_approves_the_standby_copies_of_its_sites_and_no_others(monkeypatch):
    for name in ("send", "receive", "clone"):
        monkeypatch.setattr(transfer, name, getattr(site_agents, f"_{name}"))
    monkeypatch.setattr(transfer, "discard", site_agents._nothing)

    def copies():
        held = chain.run(STANDBYS.values(chain.agent("depot")))
        return {it.site: (it.arrived.ve.vms[0].image, it.arrived.unapproved) for it in held if it.arrived}

    def are_current(*sites):
        return copies() == {it: (chain.guests("shop1")["till.pos"].spec.image, ()) for it in sites}

    with chain_terminal(2, offices=("hq", "depot")) as chain:
        chain.tag(["shop2"], ())
        write(more=(more := '[reliability]\nstandby = "every 1 min to depot"\n'))
        assert "protect" not in chain.luc("run till.luc --timeout 300")
        assert chain.until(lambda: are_current("shop1"), 120, 5)

        write(more=f"{more}[network]\nuplink = true\n")
        chain.cluster.cell_of["hq"].pins.versions.update(["v1"])
        chain.luc(APPLY)
        chain.tag(["shop2"])
        assert chain.until(lambda: are_current("shop1", "shop2"), 200, 5)
        chain.luc("rollout undo till --yes --timeout 300")
        assert chain.until(lambda: are_current("shop1", "shop2"), 200, 5)

        chain.tag(["shop2"], ())
        chain.wait(20)
        revision = chain.run(ROLLOUTS.get(chain.agent("hq"), "till")).current
        for origin, holder, why in (("shop1", "hq", "asks for no copy"), ("shop2", "depot", "selects")):
            with pytest.raises(Refused, match=why):
                chain.run(standby.request_copy(chain.agent(origin), "till", revision, holder))
