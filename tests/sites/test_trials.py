"""A shop that is cut off tries revisions of its till, while the till writes to its data disks."""

from contextlib import closing
from datetime import UTC, datetime

import pytest

from lucos.api import requests
from lucos.common.clock import unix_s
from lucos.common.errors import InputError, Refused
from lucos.environments.records.ves import VES
from lucos.environments.vefile.reader import parse_ve
from lucos.environments.vefile.update import check_warnings, checks_of, has_unused_checks
from lucos.model import VmState
from lucos.model.ve.calendar import window_of
from lucos.model.ve.edits import Edits
from lucos.model.ve.update import MANAGED
from lucos.model.vefile import VeFile
from lucos.sites.trials.records import TRIALS, Phase, submit, undo, withdraw
from lucos.volumes.records import DISKS
from support.chain import Chain

VM = "till.pos"


def till(cpu=1, image="v1", *, vm="", more="", window="", disks=(("sales", 2000),)):
    tables = "".join(f'[[disk]]\nname = "{name}"\nvm = "pos"\nsize_gib = {gib}\n' for name, gib in disks)
    return (
        f'[ve]\nname = "till"\nimage = "{image}"\n'
        f'[[vm]]\nname = "pos"\ncpu = {cpu}\nmemory_mib = 256\nshutdown_timeout_s = 600\n{vm}\n'
        f'[update]\ntimeout_s = 20\nhealthy_s = 6\nwindow = "{window}"\n{tables}{more}'
    )


class Shop(Chain):
    def __init__(self, first, hosts=1, ends=Phase.HEALTHY):
        super().__init__(hosts=hosts)
        self.volumes, self.revision = self.keep_selling("shop1"), 0
        self.wait(15)
        self.cluster.cut(["hq"])
        self.tries(first, ends)

    trial = property(lambda self: self.record("shop1", TRIALS, "till"))
    ve = property(lambda self: self.record("shop1", VES, "till"))
    guest = property(lambda self: self.guests("shop1")[VM])
    boot_writes = property(lambda self: self.volumes.latest[VM].writes)

    def tries(self, text, phase):
        self.revision += 1
        self.run(submit(self.agent("shop1"), "till", str(self.revision), VeFile(text)))
        self.reaches(phase)

    def reaches(self, phase):
        self.until(lambda: self.trial.phase is phase or self.trial.has_ended, 300.0, step_s=0.5)
        assert self.trial.phase is phase, self.trial.reason

    def undo(self):
        self.run(undo(self.agent("shop1"), "till", self.trial.revision))

    def does(self, request):
        return self.call("shop1", request)

    def write_boot_disk(self, vm=VM):
        """Past the invariants, as a rollback may discard it."""
        disk = next(disk for _, disk in self.volumes.in_use() if disk.volume == vm)
        return self.cluster.cell_of["shop1"].storage.disks.write(disk)

    def runs(self, text):
        (wanted, *_), spec = parse_ve(text).vms, self.guest.spec
        assert (self.ve.source, spec.cpu, spec.image) == (text, wanted.cpu, wanted.image)
        assert self.guest.state is VmState.RUNNING


@pytest.fixture
def shop():
    with closing(Shop(till())) as shop:
        yield shop


REPLICATED = {"vm": 'durability = "replicated"', "more": '[reliability]\nrestart = "on-failure"\n'}
BAD = [{"cpu": 3}, {"image": "bad"}]


@pytest.mark.parametrize("bad", BAD, ids=min)
@pytest.mark.parametrize(("hosts", "keys"), [(1, {}), (3, {}), (3, REPLICATED)])
def test_a_hung_guest_gets_its_file_and_boot_disk_back_within_a_minute(hosts, keys, bad):
    with closing(Shop(till(**keys), hosts)) as shop:
        before, host = shop.write_boot_disk(), shop.guest.host
        shop.tries(till(**keys, **bad) + '[backup]\nevery = "daily"\n', Phase.CHECKING)
        assert shop.write_boot_disk()
        shop.fleet.long.shutdowns_s[VM] = 1e9
        shop.reaches(Phase.ROLLING_BACK)
        failed_s = shop.now_s
        shop.reaches(Phase.ROLLED_BACK)
        assert shop.now_s - failed_s < 60  # simulated time
        assert shop.trial.reason == "the health check failed: till.pos: its guest agent does not answer"
        shop.runs(till(**keys))
        assert (shop.boot_writes, shop.guest.host) == ({before}, host)
        assert [disk.name for disk in shop.guest.spec.disks] == ["sales"]
        assert [[*row.images] for row in shop.does(requests.Checkpoints("till"))] == [[VM]]
        images = shop.cluster.cell_of["shop1"].storage.store.images
        assert not any(image.latest.data.writes for image in images.values())


def test_a_rollback_neither_loses_nor_shrinks_the_disks_that_the_change_touched():
    with closing(Shop(till(disks=[("sales", 10), ("old", 5)]))) as shop:
        shop.tries(till(3, disks=[("sales", 20), ("new", 7)]), Phase.ROLLED_BACK)
        disks = {name: shop.record("shop1", DISKS, name) for name in ("sales", "old", "new")}
        assert [(it.vm, it.disk.size_gib) for it in disks.values()] == [(VM, 20), (VM, 5), ("", 7)]
        written = shop.volumes.latest[new := disks["new"].disk.kept].writes
        shop.tries(till(disks=[("sales", 20), ("new", 7)]), Phase.HEALTHY)
        assert set() < written < shop.volumes.latest[new].writes


def test_a_rollback_brings_a_dropped_vm_back_and_removes_an_added_one():
    with closing(Shop(till(more='[[vm]]\nname = "scale"\n'))) as shop:
        write = shop.write_boot_disk("till.scale")
        shop.tries(till(more='[[vm]]\nname = "kiosk"\ncpu = 3\n'), Phase.ROLLED_BACK)
        assert shop.guests("shop1").keys() == {VM, "till.scale"}
        assert shop.volumes.latest["till.scale"].writes == {write}


@pytest.mark.parametrize("change", [{"cpu": 2}, {"image": "v2"}], ids=min)
def test_an_undo_returns_to_the_earlier_revision_and_starts_no_stopped_vm(shop, change):
    before = shop.write_boot_disk()
    shop.tries(till(**change), Phase.HEALTHY)
    shop.runs(till(**change))
    shop.does(requests.Stop("till"))
    shop.undo()
    shop.reaches(Phase.UNDONE)
    assert not shop.guests("shop1")
    shop.does(requests.Start("till"))
    shop.runs(till())
    assert shop.boot_writes == {before}


DB = '[[vm]]\nname = "db"\nimage = "sql"\n'


@pytest.mark.parametrize(("image", "hosts"), [("v1", 1), ("v2", 3)])
def test_a_late_undo_keeps_the_boot_disks_that_the_revision_did_not_replace(image, hosts):
    with closing(Shop(till(more=DB), hosts)) as shop:
        shop.tries(till(2, image, more=f"{DB}cpu = 2\n"), Phase.HEALTHY)
        of_till, of_db = shop.write_boot_disk(), shop.write_boot_disk("till.db")
        shop.undo()
        shop.reaches(Phase.UNDONE)
        shop.runs(till(more=DB))
        assert shop.volumes.latest["till.db"].writes == {of_db}
        assert shop.boot_writes == ({of_till} if image == "v1" else set())


def test_a_rollback_keeps_the_boot_disk_of_an_unchanged_vm():
    with closing(Shop(till(more=DB))) as shop:
        shop.tries(till(image="bad", more=DB), Phase.CHECKING)
        write = shop.write_boot_disk("till.db")
        shop.reaches(Phase.ROLLED_BACK)
        assert shop.volumes.latest["till.db"].writes == {write}


def test_disks_that_a_failed_revision_grew_block_no_later_one():
    def sized(cpu, gib):
        return f"{MANAGED}\n" + till(cpu, vm=f"disk_gib = {gib}", disks=[("sales", gib)])

    with closing(Shop(sized(1, 10))) as shop:
        shop.tries(sized(3, 20), Phase.ROLLED_BACK)
        shop.tries(sized(2, 10), Phase.HEALTHY)
        assert (shop.guest.spec.disk_gib, shop.guest.spec.disks[0].size_gib) == (20, 20)


def test_a_change_that_needs_a_stop_gets_one_and_can_be_rolled_back():
    with closing(Shop(first := till(more="[network]\nuplink = true\n"))) as shop:
        shop.tries(f"{MANAGED}\n{till(3)}", Phase.ROLLED_BACK)
        shop.runs(first)
        shop.tries(f"{MANAGED}\n{till()}", Phase.HEALTHY)
        assert shop.guest.spec.interface is None


def test_nobody_takes_a_checkpoint_of_boot_disks_for_a_whole_one(shop):
    shop.tries(till(2), Phase.HEALTHY)
    for request in (requests.Restore("till"), requests.Clone("till", "twin", checkpoint=1)):
        with pytest.raises(Refused, match="only boot disks"):
            shop.does(request)


def test_an_undo_without_its_checkpoint_starts_no_stopped_vm(shop):
    shop.tries(till(2), Phase.HEALTHY)
    shop.does(requests.Forget("till", 1))
    shop.does(requests.Stop("till"))
    shop.undo()
    shop.reaches(Phase.FAILED)
    shop.tries(till(), Phase.BLOCKED)


def test_the_repair_of_a_stuck_rollback_waits_for_no_window(shop):
    shop.tries(till(3), Phase.CHECKING)
    shop.does(requests.Edit(VM, Edits(protected=True)))
    assert shop.until(lambda: "--no-protect" in shop.trial.reason)
    shop.tries(till(2, window="Wed 03:00-03:01"), Phase.APPLYING)


def test_a_rollback_brings_the_standby_setting_back():
    with closing(Shop(till(more='[reliability]\nstandby = "every 5 min to hq"\n'))) as shop:
        shop.tries(till(3), Phase.ROLLED_BACK)
        assert shop.ve.reliability.standby


def test_a_change_waits_for_its_window_and_can_be_withdrawn(shop):
    async def now_s():
        return unix_s()

    opens = datetime.fromtimestamp(shop.run(now_s()) + 180, UTC)
    text = till(2, window=f"{opens:%H:%M}-{(opens.hour + 2) % 24}:00 UTC")
    shop.tries(text, Phase.WAITING)
    shop.wait(100)
    shop.runs(till())
    assert shop.run(withdraw(shop.agent("shop1"), "till")).revision == "1"
    shop.tries(text, Phase.HEALTHY)


@pytest.mark.parametrize(
    ("halt", "go"), [(requests.Stop, requests.Start), (requests.Suspend, requests.Resume)]
)
def test_a_ve_that_does_not_run_is_changed_once_it_does(shop, halt, go):
    shop.does(halt("till"))
    shop.tries(till(2), Phase.BLOCKED)
    assert shop.ve.source == till()
    shop.does(go("till"))
    shop.reaches(Phase.HEALTHY)


def test_a_protected_vm_gets_only_its_file_back():
    with closing(Shop(till(vm="protected = true"))) as shop:
        shop.tries(till(3), Phase.CHECKING)
        write = shop.write_boot_disk()
        shop.reaches(Phase.ROLLED_BACK)
        shop.runs(till(vm="protected = true"))
        assert shop.boot_writes == {write}


def test_only_a_user_s_protection_holds_up_a_rollback(shop):
    shop.tries(till(3, vm="protected = true"), Phase.ROLLED_BACK)
    shop.tries(till(3), Phase.CHECKING)
    shop.does(requests.Edit(VM, Edits(protected=True)))
    assert shop.until(lambda: "--no-protect" in shop.trial.reason)
    assert shop.trial.has_failed
    shop.does(requests.Edit(VM, Edits(protected=False)))
    shop.reaches(Phase.ROLLED_BACK)
    shop.runs(till())


@pytest.mark.parametrize("meddling", [requests.Delete("till"), requests.Restore("till", 1)])
def test_a_user_s_removal_or_restore_is_neither_undone_nor_a_success(shop, meddling):
    shop.tries(till(3), Phase.CHECKING)
    shop.does(meddling)
    shop.reaches(Phase.FAILED)
    assert bool(shop.ve) == isinstance(meddling, requests.Restore)


@pytest.mark.parametrize("bad", BAD, ids=min)
def test_the_next_revision_repairs_a_new_ve_that_never_worked(bad):
    with closing(Shop(till(**bad, vm='check = "exec:true"'), ends=Phase.FAILED)) as shop:
        shop.fleet.crash_vm(VM)
        shop.tries(till(vm='check = "exec:true"'), Phase.HEALTHY)


def test_a_guest_that_crashes_after_its_first_answers_is_rolled_back(shop):
    shop.tries(till(2), Phase.CHECKING)
    shop.wait(3)
    shop.fleet.crash_vm(VM)
    shop.reaches(Phase.ROLLED_BACK)
    shop.runs(till())


@pytest.mark.parametrize("bad", BAD, ids=min)
def test_a_fresh_disk_starts_from_the_earlier_file(bad):
    with closing(Shop(till(vm='disk = "fresh"'))) as shop:
        shop.tries(till(**bad, vm='disk = "fresh"'), Phase.ROLLED_BACK)
        shop.runs(till(vm='disk = "fresh"'))


def test_two_checkpoints_stay_and_displace_none_of_the_user(shop):
    shop.does(requests.Checkpoint("till"))
    for cpu in (2, 1, 2, 1):
        shop.tries(till(cpu), Phase.HEALTHY)
    assert [row.note[-1:] for row in shop.does(requests.Checkpoints("till"))] == ["", "4", "5"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["power", "agent"])
@pytest.mark.parametrize("change", [{"cpu": 2}, {"image": "v2"}, *BAD], ids=str)
@pytest.mark.parametrize(("hosts", "keys"), [(1, {}), (3, REPLICATED)])
def test_a_trial_continues_after_a_crash_at_any_write_to_the_registry(hosts, keys, change, fault):
    writes = 1
    while _crashes_at(writes, hosts, keys, change, fault):
        writes += hosts
    assert writes > 10


def _crashes_at(number, hosts, keys, change, fault):
    with closing(Shop(till(**keys), hosts)) as shop:
        cluster, before, written = shop.cluster, shop.write_boot_disk(), []
        simulation, host = cluster.simulation, shop.guest.host.name

        def crash():
            print("crash at write", number, written[-1], shop.trial.phase)
            cluster.crash_host(host) if fault == "power" else simulation.nodes[host].crash()
            back = cluster.repair_host if fault == "power" else cluster.start_agent
            simulation.schedule(45.0, lambda: back(host))  # longer than the check's timeout
            shop.volumes.troubled_s = shop.now_s + 45.0

        def count(key):
            if key.startswith(("ve/", "volume/", "checkpoint/", "disk/", "undo/", TRIALS.prefix)):
                written.append(key)
                if len(written) == number:
                    simulation.schedule(0.0, crash)

        shop.tries(till(**keys, **change), Phase.WAITING)
        cluster.cell_of["shop1"].registry.on_write.append(count)
        shop.reaches(Phase.ROLLED_BACK if change in BAD else Phase.HEALTHY)
        crashed = len(written) >= number
        cluster.cell_of["shop1"].registry.on_write.remove(count)
        shop.until(lambda: VM in shop.guests("shop1") and shop.guest.state is VmState.RUNNING, 120.0)
        shop.wait(5)
        shop.runs(till(**keys) if change in BAD else till(**keys, **change))
        assert shop.boot_writes == (set() if change == {"image": "v2"} else {before})
        return crashed


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("02:00-04:00 UTC", "01-01T02:00", "01-01T04:00"),
        ("Fri 22:00-05:00 UTC", "01-02T04:59", "01-01T04:59"),
        ("02:00-03:00 Europe/Paris", "07-01T00:30", "01-01T00:30"),
        ("Sat,Sun 0:00-24:00 UTC", "01-03T23:59", "01-04T00:00"),
    ],
)
def test_windows_follow_midnight_and_daylight_saving(text, inside, outside):
    times_s = (datetime.fromisoformat(f"2027-{it}Z").timestamp() for it in (inside, outside))
    assert [*map(window_of(text).is_open, times_s)] == [True, False]


@pytest.mark.parametrize(
    ("keys", "error"),
    [
        ({"window": "at night"}, "not a time window"),
        ({"vm": 'check = "tcp:80"'}, "only through a VE network"),
        ({"vm": 'lan = "shop"\ncheck = "http:80/up"'}, "only through a VE network"),
        ({"vm": 'check = "tcp:70000"'}, "not a port"),
        ({"vm": 'check = "exec:"'}, "exec:COMMAND"),
    ],
)
def test_a_file_with_a_wrong_window_or_check_is_refused(keys, error):
    with pytest.raises(InputError, match=error):
        parse_ve(till(**keys))


def test_the_plan_warns_unless_a_vm_has_a_check_or_a_published_port():
    published = parse_ve(till(more='[[publish]]\nport = 80\nto = "pos:8080"\ncheck = "http:/up"\n'))
    assert [(it.port, it.path) for it in checks_of(published)[VM]] == [(8080, "/up")]
    assert not check_warnings(published)
    assert "no health check" in check_warnings(parse_ve(till()))[0]
    assert "reaches all sites" in check_warnings(parse_ve(till(vm='check = "none"')))[0]


def test_only_a_rollout_uses_checks():
    assert has_unused_checks(parse_ve(till()))
    assert not has_unused_checks(parse_ve(f"{MANAGED}\n{till()}"))
