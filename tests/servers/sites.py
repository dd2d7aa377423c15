"""Autonomous sites of stock servers are cut off in turn, and keep working: `make test-sites`.

The tests follow each other on the same machines. `--sites 3,1` sets the number of hosts of each site.
Each site has a guest that ticks and flushes throughout.
"""

import json
import re
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from itertools import islice
from math import inf
from pathlib import Path
from threading import Event
from typing import NamedTuple

import pytest
from keys import SHORTEN, file_of, left_s

from lucos.api import requests
from lucos.hypervisors import watchdog
from lucos.lab.campaign.observer import Observer
from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers, figures
from support.stock_debian import newest_package, with_package

NAMES = ("paris", "lyon", "nice")
PASSWORD = "a-password-of-anna"
LEASE_S = 10.0
VE = """\
[ve]
name = "{name}"
image = "mini"

[[vm]]
name = "db"
memory_mib = {memory_mib}
workload = "{workload}"

[reliability]
restart = "on-failure"
"""
BUSY = '[ve]\nname = "busy"\nimage = "mini"\n[[vm]]\nname = "vm"\ncount = 2\n'
SPANNING = """\
[ve]
name = "shop"
image = "mini"
sites = ["paris", "lyon"]

[network]

[[vm]]
name = "web"

[[vm]]
name = "db"
workload = "tick+blocks"

[reliability]
restart = "on-failure"
"""


class Site(NamedTuple):
    name: str
    hosts: list[str]

    @property
    def first(self):
        return self.hosts[0]

    @property
    def guest(self):
        return f"in-{self.name}.db"

    @property
    def twin(self):
        """The VE that both sides create while this site is cut off."""
        return f"twin-{self.name}"


def sites_of(config):
    sizes = config.getoption("sites")
    if not re.fullmatch(r"[1-3](,[1-3]){1,2}", sizes):
        raise pytest.UsageError("--sites takes two or three sizes from 1 to 3, such as 3,1")
    hosts = (f"h{number}" for number in range(1, 10))
    return [Site(NAMES[at], [*islice(hosts, int(size))]) for at, size in enumerate(sizes.split(","))]


def pytest_generate_tests(metafunc):
    if "site" in metafunc.fixturenames:
        metafunc.parametrize("site", sites_of(metafunc.config), ids=lambda site: site.name, scope="class")


class Sites(Servers):
    def __init__(self, bed, machines, sites):
        super().__init__(bed, machines)
        self.sites = sites
        self.token = ""

    def other(self, site):
        return next(other for other in self.sites if other != site)

    def sh(self, host, script):
        return self.machines[host].sh(f"set -e -o pipefail; {script}")

    def run(self, site, name, *, command="run", memory_mib=96, workload="idle"):
        self.run_file(site, VE.format(name=name, memory_mib=memory_mib, workload=workload), command)

    def run_file(self, site, text, command="run"):
        (self.machines[site.first].root / "root/ve.luc").write_text(text)
        self.luc(site.first, command, "ve.luc")

    def in_guest(self, site, ve, line):
        wait(f"the boot of {ve}", lambda: "up" in self.sh(site.first, f"luc exec {ve} 'echo up'"))
        return self.sh(site.first, f"luc exec {ve} '{line}'").strip()

    def wait_reaches(self, site, wanted):
        def reached():
            rows = json.loads(self.sh(site.first, "luc site ls -o json"))
            return {row["name"] for row in rows if not row["error"]}

        names = {other.name for other in wanted}
        wait(f"{site.name} reaching exactly {names}", lambda: reached() == names)

    def wait_flushed(self):
        since_s, ledger = time.time(), self.observer.ledger
        wait(
            "a tick and a flush of each guest",
            lambda: all(
                self.counts(vm) and (last := ledger.latest(vm)) and last.last_s > since_s for vm in self.vms
            ),
        )

    def wait_replicated(self, site):
        def replicated():
            disks = self.client(site.first).call(requests.Disks(volumes=True))
            return any(
                re.fullmatch(r"replicated to \w+", row.safety) for row in disks if row.vm == site.guest
            )

        wait(f"the replica of {site.guest}", replicated)

    @contextmanager
    def undisturbed(self, what, *, but=None):
        """No guest is fenced or restarted meanwhile, except in the site `but`. No guest loses a flush."""
        sites = [site for site in self.sites if site != but]
        began_s, boots, over, observer = time.time(), self.boots(), Event(), self.observer
        machines = [self.machines[host] for site in sites for host in site.hosts]
        guards = [Path(f"/proc/{machine.init}/cwd/run/luc/guard") for machine in machines]
        with ThreadPoolExecutor(1) as thread:
            lease_s = thread.submit(least_lease_s, guards, [site.guest for site in sites], over)
            try:
                yield
                self.wait_flushed()
            finally:
                over.set()
        tick_s = max(observer.tick_gap_s(site.guest, began_s) for site in sites)
        flush_s = max(observer.flush_gap_s(site.guest, began_s) for site in sites)
        figures.append(
            f"{what}: {time.time() - began_s:.0f} s; at most {tick_s:.1f} s between ticks "
            f"and {flush_s:.1f} s between flushes; leases had at least {lease_s.result():.1f} s left"
        )
        assert 0 < lease_s.result() < inf
        for site in sites:
            assert self.boots()[site.guest] == boots[site.guest]
            events = []
            self.client(site.first).call(requests.Events(began_s, limit=500), on_event=events.append)
            assert not {event.kind for event in events} & {"lease.lost", "vm.fenced", "vm.disk-failed"}
        assert observer.ran_twice == observer.ledger.damaged == observer.ledger.setbacks() == []


def least_lease_s(guards, guests, over):
    """How near a guest comes to being fenced. Its former host may keep an expired deadline for it."""
    least_s = inf
    while not over.wait(0.05):
        deadlines = [watchdog.read(guard) for guard in guards]
        for guest in guests:
            until_s = max((until_s for until_s, vms in deadlines if guest in vms), default=0.0)
            least_s = min(least_s, until_s - watchdog.since_boot_s())
    return least_s


def wait(what, condition, timeout_s=PATIENCE_S):
    """Wait for a condition, whose commands may fail meanwhile."""

    def holds():
        with suppress(RuntimeError):
            return condition()

    wait_until(holds, timeout_s, what, poll_s=1.0)


@pytest.fixture(scope="module")
def luc(bed, pytestconfig):
    sites = sites_of(pytestconfig)
    layers = with_package(newest_package(), pytestconfig.getoption("debian"))
    servers = Sites(bed, bed.up(sum(len(site.hosts) for site in sites), layers), sites)
    servers.watch([site.guest for site in sites])
    with closing(servers.observer):
        yield servers


@pytest.fixture(autouse=True)
def _logs(luc, request):
    failed = request.session.testsfailed
    yield
    if request.session.testsfailed > failed:
        for machine in luc.machines.values():
            if machine.init:
                print(machine.sh("luc site ls; luc ps; journalctl -u luc-agent -u luc-disks -n 30"))


def join_line(luc, host):
    return re.search(r"luc (?:cluster )?(join \S+ \S+)", luc.luc(host, "cluster invite"))[1]


def test_autonomous_sites_join_and_run_guests(luc, guest_disk):
    luc.luc("h1", "cluster create --site", luc.sites[0].name)
    for site in luc.sites:
        if site.first != "h1":
            said = luc.luc(site.first, "cluster", join_line(luc, "h1"), "--site", site.name, "--autonomous")
            luc.token = luc.token or re.search(r"luc_\S+", said)[0]
        for host in site.hosts[1:]:
            luc.luc(host, "cluster", join_line(luc, site.first), "--site", site.name)
        shutil.copy(guest_disk, luc.machines[site.first].root / "root")
        luc.luc(site.first, "image import", guest_disk.name, "--name mini")
        luc.luc(site.first, "web enable")
    for site in luc.sites:
        if len(site.hosts) == 3:
            wait("three voters", lambda host=site.first: "registry" not in luc.troubles(host))
        luc.run(site, f"in-{site.name}", workload="tick+blocks")
        luc.wait_reaches(site, luc.sites)
    luc.wait_flushed()


def test_a_user_is_added_once_for_all_sites(luc):
    luc.sh("h1", f"echo {luc.token} | luc site login")
    luc.sh("h1", f"luc user add anna --role admin; echo {PASSWORD} | luc user password anna")
    for site in luc.sites:
        assert "anna" in luc.luc(site.first, "user ls")


def as_anna(luc, site, script):
    """Log in with a password over HTTPS, and run a script in that session."""
    url = f"https://{luc.machines[site.first].address}:7443"
    login = f"echo {PASSWORD} | luc login {url} --user anna --ca /etc/luc/ca.pem >/dev/null"
    return luc.sh(site.first, f"{login}; export LUC_SOCKET={url}; {script}")


class TestCutOff:
    def test_its_guest_outlasts_its_lease(self, luc, site):
        with luc.undisturbed(f"{site.name} was cut off"):
            luc.bed.partition(site.hosts)
            until_s = time.time() + 2 * LEASE_S
            luc.wait_reaches(site, [site])
            luc.wait_reaches(luc.other(site), [other for other in luc.sites if other != site])
            wait("ticks after two leases", lambda: luc.observer.last(site.guest).at_s > until_s)

    def test_both_sides_run_a_ve_of_one_name(self, luc, site):
        with luc.undisturbed(f"{site.name} ran a VE"):
            for side in (site, luc.other(site)):
                luc.run(side, site.twin)
            for side in (site, luc.other(site)):
                luc.in_guest(side, site.twin, f"echo {side.name} >/disk/site; sync /disk/site")

    def test_it_stops_changes_and_starts_a_ve(self, luc, site):
        with luc.undisturbed(f"{site.name} changed a VE"):
            luc.luc(site.first, "stop", site.twin)
            luc.run(site, site.twin, command="apply --yes", memory_mib=128)
            luc.luc(site.first, "start", site.twin)
            assert int(luc.in_guest(site, site.twin, "cat /proc/meminfo").split()[1]) > int(
                luc.in_guest(luc.other(site), site.twin, "cat /proc/meminfo").split()[1]
            )

    def test_it_migrates_a_vm(self, luc, site):
        if len(site.hosts) < 2:
            pytest.skip("a migration needs two hosts")
        with luc.undisturbed(f"{site.name} migrated its guest"):
            target = min({*site.hosts} - {luc.observer.last(site.guest).host})
            luc.luc(site.first, "migrate", site.guest, target)
            wait(f"a tick on {target}", lambda: luc.observer.last(site.guest).host == target)

    def test_it_balances_an_overloaded_host(self, luc, site):
        if len(site.hosts) < 2:
            pytest.skip("balancing needs two hosts")
        vms, small = ["busy.vm1", "busy.vm2"], max({*site.hosts} - {luc.observer.last(site.guest).host})

        def restart_agent(change):
            luc.sh(small, f"{change}; systemctl restart luc-agent")
            wait(f"the agent of {small}", lambda: luc.luc(small, "ps"))

        def hosts():
            return {host for vm, host in luc.where(site.first).items() if vm in vms}

        with luc.undisturbed(f"{site.name} balanced its load"):
            luc.run_file(site, BUSY)
            for vm in vms:
                luc.in_guest(site, vm, "true")
                if luc.where(site.first)[vm] != small:
                    luc.luc(site.first, "migrate", vm, small)
            luc.luc(site.first, "load busy cpu:40")
            # The machines share their cores, and each machine offers all cores.
            restart_agent(
                "cp -p /etc/luc/agent.toml .; printf '[host]\\ncpus = 0.5\\n' >>/etc/luc/agent.toml"
            )
            wait(f"a VM leaving {small}", lambda: hosts() & ({*site.hosts} - {small}))
            wait("a plan of DVMS", lambda: "partition.solved" in luc.luc(small, "events"))
            wait("the removal of the load", lambda: luc.luc(site.first, "rm busy --yes"))
            restart_agent("mv agent.toml /etc/luc")

    def test_it_backs_up_and_restores(self, luc, site):
        with luc.undisturbed(f"{site.name} restored a backup"):
            luc.luc(site.first, "backup target add nas /srv/backups")
            luc.luc(site.first, "backup create", site.twin)
            luc.luc(site.first, "backup restore", site.twin, "--as restored")
            assert luc.in_guest(site, "restored", "cat /disk/site") == site.name
            luc.luc(site.first, "rm restored --yes")

    def test_a_user_logs_in(self, luc, site):
        with luc.undisturbed(f"a user logged in to {site.name}"):
            assert site.name in as_anna(luc, site, f"luc exec {site.twin} 'cat /disk/site'")

    def test_shared_settings_change_only_on_the_side_of_the_primary(self, luc, site):
        primary = luc.sites[0]
        apart = luc.other(site) if site == primary else site
        with luc.undisturbed(f"a user was added without {apart.name}"):
            for side in (primary, apart):
                luc.sh(side.first, f"echo {luc.token} | luc site login")
            said = luc.refused(apart.first, "user add refused --role viewer")
            assert f"the primary site {primary.name} is unreachable" in said
            luc.luc(primary.first, f"user add during-{site.name} --role viewer")

    def test_it_renews_its_certificates_and_its_ca(self, luc, site):
        with luc.undisturbed(f"{site.name} renewed certificates and CA"):
            for host in site.hosts:
                luc.sh(host, SHORTEN.format(host=host, left_s=120))
            wait("new certificates", lambda: all(left_s(luc, host) > 3600 for host in site.hosts))
            old = file_of(luc, site.first, "ca.pem").strip()
            luc.luc(site.first, "keys renew --authority")
            assert old not in file_of(luc, site.first, "ca.pem")

    def test_its_guest_fails_over(self, luc, site):
        if len(site.hosts) < 3:
            pytest.skip("a failover needs three hosts")
        with luc.undisturbed(f"{site.name} lost a host", but=site):
            luc.wait_replicated(site)
            lost = luc.machines[luc.observer.last(site.guest).host]
            lost.cut()
            wait("the failover", lambda: luc.observer.last(site.guest).host != lost.name)
            lost.start()
            lost.wait()

    def test_it_boots_after_a_power_cut(self, luc, site):
        machines, boot = [luc.machines[host] for host in site.hosts], luc.boots()[site.guest]
        with luc.undisturbed(f"{site.name} lost power", but=site):
            for machine in machines:
                machine.cut()
            for machine in machines:
                machine.start()
            for machine in machines:
                machine.wait()
            wait(f"the boot of {site.guest}", lambda: luc.boots()[site.guest] != boot)
            assert luc.in_guest(site, site.twin, "cat /disk/site") == site.name

    def test_healing_restarts_nothing_and_keeps_both_ves(self, luc, site):
        def twins():
            line = "cat /disk/site /proc/sys/kernel/random/boot_id"
            return [luc.in_guest(side, site.twin, line) for side in (site, luc.other(site))]

        with luc.undisturbed(f"{site.name} was reconnected"):
            before = twins()
            luc.bed.heal()
            for side in luc.sites:
                luc.wait_reaches(side, luc.sites)
                wait(
                    "the new user", lambda host=side.first: f"during-{site.name}" in luc.luc(host, "user ls")
                )
                assert "refused" not in luc.luc(side.first, "user ls")
            assert twins() == before

    def test_one_login_controls_all_sites_again(self, luc, site):
        with luc.undisturbed(f"a login to {site.name} controlled all sites"):
            for side in luc.sites:
                line = f"luc exec {side.name}/{side.guest} 'cat /proc/sys/kernel/random/boot_id'"
                assert luc.boots()[side.guest] in as_anna(luc, site, line)
            for side in (luc.other(site), site):
                twin = f"{side.name}/{site.twin}"
                said = as_anna(luc, site, f"luc exec {twin} 'cat /disk/site'; luc rm {twin} --yes >/dev/null")
                assert said.split()[0] == side.name
                luc.refused(side.first, "exec", site.twin, "true")


def test_a_writing_guest_migrates_to_another_site_and_back(luc):
    paris, lyon, *_ = luc.sites
    consoles = {name: machine.root / "var/lib/luc/console" for name, machine in luc.machines.items()}

    def wait_flushed_in(site):
        def flushed():
            last = observer.ledger.latest("shop.db")
            return last and last.last_s > since_s and last.host in site.hosts

        since_s = time.time()
        wait(f"a flush in {site.name}", flushed)

    def migrate(source, target):
        began_s = time.time()
        said = luc.luc(source.first, "migrate shop.db", target.name).strip().splitlines()[-1]
        wait_flushed_in(target)
        figures.append(f"{said}; at most {observer.tick_gap_s('shop.db', began_s):.1f} s between ticks")
        wait("a ping to db", lambda: luc.in_guest(paris, "shop.web", "ping -c 1 -W 2 db"))
        wait("a large ping from db", lambda: luc.in_guest(target, "shop.db", "ping -c 1 -W 2 -s 3000 web"))

    with luc.undisturbed("a VE spanned two sites"), closing(Observer(consoles, ["shop.db"])) as observer:
        for site in (paris, lyon):
            luc.sh(site.first, f"echo {luc.token} | luc site login")
        luc.run_file(paris, SPANNING)
        wait_flushed_in(paris)
        boot = observer.last("shop.db").boot
        migrate(paris, lyon)
        migrate(lyon, paris)
        assert observer.last("shop.db").boot == boot

        luc.luc(paris.first, "reset shop.db --yes")  # the guest reads all its blocks when it boots
        wait("the next boot", lambda: len(observer.ledger.sessions["shop.db"]) == 2)
        assert observer.ran_twice == observer.ledger.damaged == observer.ledger.setbacks() == []
        luc.luc(paris.first, "rm shop --yes")
