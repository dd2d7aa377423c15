"""lyon has a standby copy of a VE of paris. Disks are simulated; the lab test has real ones."""

import asyncio
import json
import time
from datetime import datetime
from itertools import permutations

import pytest
from msgspec.structs import replace

from lucos.access.signatures import token_signer
from lucos.api import requests
from lucos.api.web import Role
from lucos.cli.main import main
from lucos.common.errors import OperationFailed
from lucos.environments import tracker
from lucos.environments.backups.restore import CreateVe
from lucos.environments.records.standbys import STANDBYS
from lucos.environments.tracker import Environments
from lucos.monitoring.alerts.alerter import Alerter
from lucos.monitoring.alerts.messages import AskAlerts
from lucos.monitoring.alerts.status import examine_alerts
from lucos.sites.copies import boot_gate, controller, holder, messages, recovery, transfer
from lucos.sites.copies.records import PROTECTED, RECOVERIES, Recovery
from lucos.sites.health import examine_sites
from lucos.storage.copies.protocol import Copy
from support.cells.served import served_cells

pytestmark = pytest.mark.slow

TO_LYON = 'durability = "every 5 min to lyon"'
DISK = '[[disk]]\nname = "data"\nvm = "db"\nsize_gib = 1\n'


class Story:
    def __init__(self, cells, folder, capfd):
        self.cells, self.net, self.run, self._folder, self._capfd = cells, cells.net, cells.run, folder, capfd
        self.slots, self.disks_max = set(), 9

    def luc(self, line, *, fails=False, at="paris"):
        with pytest.raises(SystemExit) as end:
            main([*line.split(), "--socket", str(self.net[at].socket)])
        out, err = self._capfd.readouterr()
        assert bool(end.value.code) == fails, out + err
        assert "internal error" not in out + err
        return json.loads(out) if "json" in line else " ".join((out + err).split())

    def file(self, ve=TO_LYON, more=DISK):
        path = self._folder / "shop.luc"
        path.write_text(f'[ve]\nname = "shop"\nimage = "mini"\n{ve}\n[network]\n[[vm]]\nname = "db"\n{more}')
        return path

    def states(self, site):
        return {row["id"]: row["state"] for row in self.luc("ps -a --local --format json", at=site)}

    def period(self, origin="paris", holder="lyon"):
        """Returns the holder's copy."""
        copies = self.net[origin].site_controllers["site-copies"]
        self.run(copies.step())
        self.run(copies.settle())
        return next((each.arrived for each in self.run(STANDBYS.values(self.net[holder]))), None)

    async def send(self, agent, stream, sources, *_):
        self._sender = agent
        await stream.write(" ".join(source.reference for source in sources).encode())
        await stream.read()

    async def receive(self, agent, stream, slots, *_):
        copies = []
        for slot, reference in zip(slots, (await stream.read()).decode().split(), strict=True):
            if len(copies) == self.disks_max:
                raise OperationFailed("the store is full")
            self.slots.add(slot.image)
            data = self._sender.cell.storage.store.get(reference).data
            copies.append(Copy(slot.image, "", agent.cell.storage.store.add(slot.image, data).number, 0, 0))
        return copies

    async def clone(self, agent, references):
        self.slots |= references.keys()
        store = agent.cell.storage.store
        return [Copy(to, "", store.add(to, store.get(it).data).number, 0, 0) for to, it in references.items()]

    def standby(self):
        return self.run(STANDBYS.get(self.net["lyon"], "0/shop"))

    def recover(self, options="", *, fails=False):
        with self.cells.lyon_cut(exchange=False):
            return self.luc(f"site recover paris --yes {options}", at="lyon", fails=fails)

    def power_cycle(self, monkeypatch):
        """Returns a function that gives paris a minute, and says whether its VM has booted."""
        cluster, gate = self.net["paris"].luc, boot_gate.BootGate(self.net["paris"])
        monkeypatch.setattr("lucos.simulator.cluster.Environments", lambda *it: Environments(*it, gate.hold))
        cluster.fleet.settings = replace(cluster.fleet.settings, disks_stay=True)
        cluster.crash_host("h1")
        cluster.repair_host("h1")

        def runs():
            cluster.simulation.run(cluster.simulation.now_s + 60)
            return any(it.state == "running" for it in cluster.fleet.host("h1").domains.values())

        async def boots():
            await gate.step()
            booted = runs()
            await asyncio.gather(*gate._stops.values())
            return booted or runs()

        assert not runs()
        return lambda: self.run(boots())

    async def discard(self, _agent, slots):
        self.slots -= {*slots}


@pytest.fixture
def story(tmp_path_factory, capfd, monkeypatch):
    monkeypatch.setattr(controller.SiteCopies, "_is_due", lambda *_: True)
    monkeypatch.setattr("lucos.sites.exchange.FRESH_AGE_S", 0.0)
    with served_cells(folder := tmp_path_factory.mktemp("dr")) as cells:
        cells.lyon.call(requests.SiteLogin(cells.token))
        story = Story(cells, folder, capfd)
        for name in ("send", "receive", "clone", "discard"):
            monkeypatch.setattr(transfer, name, getattr(story, name))
        yield story


def test_a_lost_site_is_recovered_and_stops_its_ve_only_for_an_admins_signature(story):
    paris, lyon = story.net.values()
    assert "warning" not in story.luc(f"run {story.file()}")
    assert "first copy has not reached lyon" in story.luc("info shop")
    first = story.period()
    assert first.disks.keys() == {"shop.db", "data+disk"}
    assert "needs luc site recover in lyon" in story.luc("site ls", at="lyon")
    story.disks_max = 1
    assert story.period() == first
    assert "the store is full" in story.luc("info shop.db")
    assert "the store is full" in str(story.run(examine_sites(paris)))
    assert "kind='standby'" in str(story.run(Alerter(paris).status(AskAlerts(1, look=True))))
    story.disks_max = 2
    assert story.period() != first
    assert len(story.luc("checkpoint ls shop --format json")) == 1

    assert "this host is in paris" in story.luc("site recover paris", fails=True)
    assert "paris answers lyon" in story.luc("site recover paris --yes", at="lyon", fails=True)
    with story.cells.lyon_cut():
        assert "Are all its hosts off?" in story.luc("site recover paris", at="lyon", fails=True)
        assert "its own uplink" in story.luc("site recover paris", at="lyon", fails=True)
        assert not story.states("lyon")
        assert "missing writes: at least" in story.luc("site recover paris --yes", at="lyon")
        signed = story.run(RECOVERIES.get(lyon, "0/shop"))
        story.run(RECOVERIES.update(lyon, "0/shop", lambda _: replace(signed, time_s=signed.time_s + 1)))
    assert story.states("lyon") == {"shop.db": "running"}
    assert "recovered already" in story.recover(fails=True)

    story.period()
    assert story.states("paris") == {"shop.db": "running"}
    assert "without a valid signature" in story.luc("info shop")
    story.run(RECOVERIES.update(lyon, "0/shop", lambda _: signed))
    story.period()
    assert story.states("paris") == {"shop.db": "stopped"}
    assert "recovered in lyon, and stopped here" in story.luc("info shop")
    assert "would run twice" in story.luc(f"run {story.file()}", fails=True)
    assert "and runs it" in story.luc("site protect shop", fails=True)
    story.luc("rm shop --yes")
    story.period()
    assert story.run(PROTECTED.values(paris)) == story.run(RECOVERIES.values(lyon)) == []


def test_only_the_first_copy_waits_for_an_approval(story):
    with story.cells.lyon_cut():
        assert "luc site protect paris/shop" in story.luc(f"run {story.file(more='')}")
    assert story.period() is None
    story.luc("site protect shop")
    first = story.period()
    with story.cells.lyon_cut():
        story.luc(f"apply {story.file()} --yes")
    assert story.period().disks.keys() - first.disks.keys() == {"data+disk"}
    for command in ("suspend shop", "resume shop", "stop shop"):
        story.luc(command)
        assert story.period().disks.keys() == {"shop.db", "data+disk"}
    assert story.period().ve.off == ("shop.db",)
    story.luc(f"apply {story.file('')} --yes")
    assert story.period()
    story.luc("site protect shop --from paris --undo --yes", at="lyon")
    assert (story.period(), story.slots) == (None, set())
    assert not any(each["note"] for each in story.luc("checkpoint ls shop --format json"))


def test_a_third_site_vetoes_and_a_taken_name_needs_another(story):
    story.run(story.net.join("nantes"))
    story.run(story.net.exchange())
    story.luc(f"run {story.file('')}", at="lyon")
    assert "lyon could not start shop now" in story.luc(f"run {story.file()}")
    story.period()
    story.net.one_way = {("lyon", "paris"), ("paris", "lyon")}
    assert "paris answers nantes" in story.luc("site recover paris --yes", at="lyon", fails=True)
    with story.cells.lyon_cut():
        assert "exists already" in story.luc("site recover paris --yes", at="lyon", fails=True)
        story.luc("site recover paris --ve shop --as shop2 --yes", at="lyon")
    assert story.states("lyon") == {"shop.db": "running", "shop2.db": "running"}


def test_settings_that_cannot_work_are_refused(story):
    for ve, more, why in (
        ('durability = "every 5 min to paris"', "", "name one of: lyon"),
        ("", TO_LYON, "move this line to [ve]"),
        (TO_LYON, '[reliability]\nstandby = "every 1 h to lyon"', "both name a site"),
        (f'{TO_LYON}\nsites = ["paris", "lyon"]', "", "must stay in one site"),
    ):
        assert why in story.luc(f"run {story.file(ve, more)}", fails=True)
    assert not story.states("paris")


@pytest.mark.parametrize(("restart", "removed"), [("never", True), ("always", False)])
def test_a_returning_site_boots_no_recovered_vm(story, monkeypatch, restart, removed):
    file = story.file(more=f'[reliability]\nrestart = "{restart}"')
    story.luc(f"run {file}")
    story.period()
    assert story.power_cycle(monkeypatch)()
    assert "may run twice" not in story.recover()
    with story.cells.lyon_cut(exchange=False):
        assert story.power_cycle(monkeypatch)()
    if removed:
        story.run(story.net["lyon"].sites.remove(0, "paris"))
    assert not story.power_cycle(monkeypatch)()
    assert "recovered in lyon, and stopped here" in story.luc("info shop")
    story.luc("start shop")
    assert story.states("paris") == {"shop.db": "running"}


def test_only_a_signature_holds_boots_for_long(story, monkeypatch):
    lyon = story.net["lyon"]
    story.luc(f"run {story.file()}")
    story.period()
    story.recover()
    story.run(RECOVERIES.update(lyon, "0/shop", lambda it: replace(it, time_s=it.time_s + 1)))
    boots = story.power_cycle(monkeypatch)
    assert not boots()
    monkeypatch.setattr(boot_gate, "UNKNOWN_SIGNER_S", 0.0)
    assert boots()


def test_a_failed_recovery_stops_nothing(story, monkeypatch):
    async def fail(*_):
        raise OperationFailed("the store is full")

    story.luc(f"run {story.file()}")
    first = story.period()
    monkeypatch.setitem(tracker._CONVERSATIONS, CreateVe, fail)
    assert "the store is full" in story.recover(fails=True)
    assert story.period() != first
    assert story.states("paris") == {"shop.db": "running"}


def test_daily_copies_outlast_updates_and_a_release(story, monkeypatch):
    lyon = story.net["lyon"]
    story.luc(f"run {story.file(more='')}")
    with monkeypatch.context() as days:
        days.setattr(holder, "DAY_S", 0.0)
        good = [story.period() for _ in range(holder.DAILY_MAX + 1)][-1]
    daily, theft = story.standby().daily, datetime.now().isoformat()
    story.period()
    story.luc("rm shop --yes")
    story.period()
    story.run(recovery.expire(lyon))
    assert (story.standby().daily, len(story.slots)) == (daily, holder.DAILY_MAX + 1)
    monkeypatch.setattr(holder, "ENDED_KEPT_S", 0.0)
    story.run(lyon.sites.remove(0, "paris"))
    story.run(recovery.expire(lyon))
    assert "no longer copied: shop" in story.recover(fails=True)
    assert "is no time" in story.recover("--before noon", fails=True)
    assert "no daily copy is that old" in story.recover("--before 2020-01-01", fails=True)
    assert story.recover(f"--before {theft} --format json")[0]["data_s"] == good.time_s
    story.run(recovery.expire(lyon))
    assert (story.standby(), story.slots) == (None, set())


def test_the_copy_outlasts_a_checkpoint_restore_and_waits_for_its_successor(story):
    story.run(story.net.join("nantes"))
    story.run(story.net.exchange())
    story.luc(f"run {story.file('')}")
    story.luc("checkpoint create shop")
    story.luc(f"apply {story.file()} --yes")
    first = story.period()
    story.luc("checkpoint restore shop 1 --yes")
    assert story.period() != first
    story.luc(f"apply {story.file(TO_LYON.replace('lyon', 'nantes'))} --yes")
    story.period()
    assert not story.standby().ended_s
    story.period()
    assert story.standby().ended_s


def rotate(story, site, old, new):
    agent = story.net[site]
    secret = story.run(agent.call(requests.CreateToken(new, Role.GOVERN))).secret
    story.run(agent.call(requests.SiteLogin(secret)))
    story.luc(f"token rm {old}", at=site)


def test_a_site_that_only_calls_out_is_not_lost(story):
    story.run(story.net.join("nantes"))
    story.luc(f"run {story.file()}")
    story.period()
    story.run(story.net.exchange())
    for hears, deaf in (("lyon", "nantes"), ("nantes", "lyon")):
        story.net.one_way = {("lyon", "paris"), ("nantes", "paris"), ("paris", deaf)}
        story.run(story.net.exchange())
        for command in ("site recover paris --yes", "site promote --yes"):
            assert f"paris answers {hears}, or has called" in story.luc(command, at="lyon", fails=True)
    story.luc("site promote --force --yes", at="lyon")
    story.run(story.net.exchange())
    assert story.net["paris"].sites.primary == "lyon"


@pytest.mark.parametrize("calls", ["paris>lyon", "lyon>paris", "lyon>nantes paris>nantes"])
def test_a_recovery_arrives_by_any_way_after_60_days_and_a_rotation(story, monkeypatch, calls):
    story.run(story.net.join("nantes"))
    story.luc(f"run {story.file()}")
    story.period()
    story.run(story.net.exchange())
    story.recover()
    story.net.one_way = {*permutations(story.net, 2)}
    rotate(story, "paris", "sites-admin", "second")
    monkeypatch.setattr(time, "time", lambda real=time.time: real() + 60 * 86_400)
    story.net.one_way -= {tuple(each.split(">")) for each in calls.split()}
    for _ in range(2):
        story.run(story.net.exchange())
    assert (story.states("paris"), story.states("lyon")) == ({"shop.db": "stopped"}, {"shop.db": "running"})
    assert "sites-admin" not in story.luc("token ls", at="lyon")


def test_a_removed_site_learns_of_its_recovery_from_the_primary(story):
    story.run(story.net.join("nantes"))
    story.run(story.net["nantes"].call(requests.SiteLogin(story.cells.token)))
    story.run(story.net.exchange())
    story.luc("site promote --yes", at="nantes")
    story.luc(f"run {story.file()}")
    story.period()
    story.recover()
    story.net.one_way = {("paris", "lyon"), ("lyon", "paris"), ("nantes", "paris")}
    story.luc("site rm paris --yes", at="nantes")
    story.run(story.net.exchange())
    assert story.states("paris") == {"shop.db": "running"}
    story.run(story.net["paris"].site_controllers["site-verdicts"].step())
    assert story.states("paris") == {"shop.db": "stopped"}


def test_a_token_that_lived_only_during_the_cut_has_recovered(story):
    story.luc(f"run {story.file()}")
    story.period()
    story.run(story.net.exchange())
    with story.cells.lyon_cut():
        story.luc("site promote --yes", at="lyon")
        rotate(story, "lyon", "sites-admin", "second")
        story.luc("site recover paris --yes", at="lyon")
        rotate(story, "lyon", "second", "third")
    assert story.states("paris") == {"shop.db": "stopped"}


def test_a_removed_site_boots_nothing_that_a_newer_token_has_recovered(story, monkeypatch):
    story.luc(f"run {story.file()}")
    story.period()
    with story.cells.lyon_cut(exchange=False):
        story.luc("site promote --yes", at="lyon")
        rotate(story, "lyon", "sites-admin", "second")
        story.luc("site rm paris --yes", at="lyon")
        story.luc("site recover paris --yes", at="lyon")
    assert not story.power_cycle(monkeypatch)()
    assert "recovered in lyon, and stopped here" in story.luc("info shop")


def test_a_revoked_token_signs_no_new_recovery(story):
    story.luc(f"run {story.file()}")
    story.period()
    before_s, standby_id = time.time(), story.standby().id
    rotate(story, "paris", "sites-admin", "second")
    story.run(story.net.exchange())
    assert "was revoked" in story.recover(fails=True)
    signed = messages.signed_bytes("paris", "lyon", "shop", standby_id, before_s)
    proof = token_signer(story.cells.token).sign(messages.PURPOSE, signed)
    story.run(
        RECOVERIES.put(story.net["lyon"], "0/shop", Recovery(standby_id, "shop", before_s, proof, True))
    )
    story.run(story.net.exchange())
    assert story.states("paris") == {"shop.db": "running"}


@pytest.mark.parametrize("blocked", [("paris", "lyon"), ("lyon", "paris")])
def test_one_primary_remains_if_the_promoters_token_was_rotated(story, blocked):
    with story.cells.lyon_cut():
        story.luc("site promote --yes", at="lyon")
        rotate(story, "paris", "sites-admin", "second")
        story.net.one_way = {blocked}
    paris, lyon = (it.call(requests.SiteSettings()) for it in (story.cells.paris, story.cells.lyon))
    assert (paris.primary, lyon.primary, paris.troubles, lyon.troubles) == ("paris", "paris", (), ())
    assert "site promote lyon" in lyon.lost[0]


def alerts(story, at="paris"):
    story.luc("site ls", at=at)
    told = story.run(Alerter(story.net[at]).status(AskAlerts(1, look=True)))
    return {(it.kind, it.subject): it for it in told.rows}


def test_the_primary_site_shows_the_faults_of_the_others(story):
    paris = story.net["paris"]
    story.run(story.net.join("nantes"))
    with story.cells.lyon_cut():
        story.luc(f"run {story.file(TO_LYON.replace('lyon', 'paris'))}", at="lyon")
    alert = alerts(story)["standby", "lyon/shop"]
    assert alert.text.startswith("lyon: shop: ")
    assert alert.text in str(story.run(examine_alerts(paris)))
    metrics = story.cells.paris.call(requests.Metrics())
    assert 'luc_site_fault{site="lyon",kind="standby",subject="shop"} 1' in metrics
    assert not alerts(story, "nantes")
    with story.cells.lyon_cut():
        assert alerts(story).keys() == {("site-lost", "lyon")}
    story.luc(alert.fix.removeprefix("luc "))
    assert not alerts(story)


def test_a_second_primary_and_a_ve_that_runs_twice_are_alerts(story):
    story.luc(f"run {story.file()}")
    story.period()
    with story.cells.lyon_cut():
        story.luc("site promote --yes", at="lyon")
        rotate(story, "lyon", "sites-admin", "of-lyon")
        rotate(story, "paris", "sites-admin", "of-paris")
        story.luc("site recover paris --yes", at="lyon")
    found = alerts(story)
    assert "is rejected" in found["diverged", "settings (site lyon)"].text
    story.luc("site ls", at="lyon")
    assert "running twice" in alerts(story)["diverged", "lyon/shop in paris"].text
    story.luc("site follow lyon --yes")
    story.luc("site settings --dismiss")
    story.run(story.net.exchange())
    assert not any(kind == "diverged" for kind, _ in alerts(story, "lyon"))


def test_a_site_without_the_new_services_still_gets_settings_and_reports_recoveries(story):
    story.luc(f"run {story.file()}")
    story.period()
    for service in ("verdicts", "settings.push"):
        del story.net["lyon"].sites._handlers[service]
    story.recover()
    with story.cells.lyon_cut(exchange=False):
        rotate(story, "paris", "sites-admin", "second")
    story.run(story.net.exchange("paris"))
    assert story.states("paris") == {"shop.db": "stopped"}
    assert "second" in story.luc("token ls", at="lyon")
