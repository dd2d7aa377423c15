"""`luc cluster upgrade` takes three hosts from the last release to this one and the next, under guests.

`make test-upgrade-command`. The tests follow each other on the same machines.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from machines import Bed
from upgrade import VE, boot, check_nothing_is_lost, move, previous_package, wait_flushed, write_blocks

from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers, figures
from support.machines.releases import LAST_RELEASE
from support.stock_debian import newest_package, run, with_package

_DISK = '[[disk]]\nname = "{}"\nvm = "vm"\nsize_gib = 1\n'
_RESTART = '[reliability]\nrestart = "on-failure"\n'
# By VE: its host, lines for its [ve], and further tables.
VES = {
    "plain": ("h1", "", _DISK.format("plain")),
    "safe": ("h2", 'durability = "replicated"', _RESTART),
    "risky": ("h3", 'durability = "host"', _DISK.format("risky") + _RESTART),
}
MAIN_PID = "systemctl show -P MainPID luc-disks"
LONG_S = 10 * PATIENCE_S


@pytest.fixture(scope="module")
def luc(bed: Bed) -> Iterator[Servers]:
    servers = Servers(bed, bed.up(3, with_package(previous_package(LAST_RELEASE), 12)))
    servers.set_up()
    servers.watch([f"{ve}.vm" for ve in VES])
    with closing(servers.observer):
        yield servers


@pytest.fixture(autouse=True)
def _logs(luc: Servers, request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if request.session.testsfailed:
        for machine in luc.machines.values():
            print(machine.sh("luc ps; luc events | tail -n 20; journalctl -u luc-agent -u luc-upgrade -n 30"))


@contextmanager
def unnoticed(luc: Servers, what: str) -> Iterator[None]:
    """No guest boots again or loses a block meanwhile. Its longest gaps are figures."""
    boots, began_s = luc.boots(), time.time()
    yield
    wait_flushed(luc, *VES)
    figures.append(f"{what}, {time.time() - began_s:.0f} s; the longest gap between two")
    for kind, gap_s in (("ticks", luc.observer.tick_gap_s), ("flushes", luc.observer.flush_gap_s)):
        figures.append(f"  {kind}: " + ", ".join(f"{vm} {gap_s(vm, began_s):.2f} s" for vm in luc.vms))
    assert luc.boots() == boots
    check_nothing_is_lost(luc)


@contextmanager
def upgrading(luc: Servers, host: str, *words: str) -> Iterator[subprocess.Popen[str]]:
    command = luc.machines[host].command("luc", "upgrade", *words)
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    ) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def read_until(process: subprocess.Popen[str], words: str) -> str:
    assert process.stdout
    for line in process.stdout:
        print(line, end="", flush=True)
        if words in line:
            return line
    raise AssertionError(f"luc cluster upgrade has ended without saying {words!r}")


def later_package(luc: Servers, folder: Path, name: str, postinst: str = "") -> str:
    """Put the package on h1 with a later version, which is returned."""
    tree, version = folder / name, run("dpkg-deb", "-f", newest_package(), "Version").strip()
    later = f"{version}.{name}"
    run("dpkg-deb", "-R", newest_package(), tree)
    for path in (tree / "DEBIAN/control", tree / "opt/luc/src/lucos/__init__.py"):
        path.write_text(path.read_text().replace(version, later))
    script = tree / "DEBIAN/postinst"
    script.write_text(script.read_text().replace("set -e\n", f"set -e\n{postinst}\n", 1))
    run("dpkg-deb", "-Zzstd", "-z1", "--build", tree, luc.machines["h1"].root / "root" / f"{name}.deb")
    shutil.rmtree(tree)
    return later


def versions(luc: Servers) -> list[str]:
    return [machine.sh("luc --version").split()[1] for machine in luc.machines.values()]


def test_guests_of_the_previous_release_count_and_write(luc: Servers) -> None:
    for name, (_, ve, more) in VES.items():
        text = VE.format(name=name, ve=ve, more=more)
        (luc.machines["h1"].root / "root" / f"{name}.luc").write_text(text)
        boot(luc, "h1", f"run {name}.luc", name)
    with unnoticed(luc, "a migration of each guest"):
        for name, (host, _, _) in VES.items():
            if luc.where()[f"{name}.vm"] == host:
                move(luc, "h2" if host == "h1" else "h1", name)
            move(luc, host, name)


def test_the_command_of_the_previous_release_upgrades_all_hosts(luc: Servers) -> None:
    shutil.copy(newest_package(), luc.machines["h1"].root / "root/new.deb")
    with unnoticed(luc, "the upgrade from the previous release"), upgrading(luc, "h1", "new.deb") as process:
        read_until(process, "h2: healthy")
        assert "luc cluster upgrade runs on h1" in luc.refused("h2", "upgrade", "luc_*.deb")
        read_until(process, "all hosts run luc")
        assert process.wait() == 0
    luc.luc("h1", "image", "gc")
    assert "a host cannot go back" in luc.refused("h1", "upgrade", "luc_*.deb")


def test_guests_outlast_a_reload_and_a_restart_of_the_disk_services(luc: Servers) -> None:
    for verb in ("reload", "restart"):
        with unnoticed(luc, f"systemctl {verb} luc-disks on each host"):
            for machine in luc.machines.values():
                before = machine.sh(MAIN_PID)
                machine.sh(f"systemctl {verb} luc-disks")
                assert machine.sh(MAIN_PID) not in (before, "0\n")
                assert machine.sh("systemctl show -P NRestarts luc-disks") == "0\n"
                wait_flushed(luc, *VES)
        if verb == "reload":  # once more than by the upgrade
            for machine in luc.machines.values():
                assert machine.sh("journalctl -u luc-disks").count("Reloading luc-disks") == 2


def test_it_stops_where_apt_fails_and_goes_on_after_an_interruption(luc: Servers, tmp_path: Path) -> None:
    before = versions(luc)
    later = later_package(luc, tmp_path, "next", "[ ! -e /etc/fails ] || { echo no luck; exit 1; }")
    luc.machines["h2"].sh("touch /etc/fails")
    with unnoticed(luc, "the upgrade to the next release, with a failure and an interruption"):
        said = luc.refused("h1", "upgrade", "next.deb")
        assert "the upgrade stops at h2: apt has failed" in said, said
        assert versions(luc)[::2] == before[::2]
        luc.machines["h2"].sh("rm /etc/fails")
        with upgrading(luc, "h1", "next.deb") as process:
            read_until(process, "h3 installs")
        print(luc.luc("h1", "upgrade", "next.deb", timeout_s=LONG_S))
    assert versions(luc) == [later] * 3


def test_each_host_is_drained_and_rebooted(luc: Servers) -> None:
    def draining() -> list[str]:
        rows = json.loads(luc.machines["h1"].sh("luc node ls -o json 2>/dev/null"))
        return [row["name"] for row in rows if row["draining"] or row["status"] != "alive"]

    with (
        unnoticed(luc, "draining and rebooting all"),
        upgrading(luc, "h1", "next.deb", "--reboot") as process,
    ):
        for name in ("h2", "h3", "h1"):
            machine = luc.machines[name]
            read_until(process, f"{name}: rebooting")
            # These machines stay off when they reboot.
            wait_until(lambda machine=machine: machine.init is None, LONG_S, f"{name} off")
            machine.cut()
            machine.start()
            machine.wait()
        luc.wait_calm()
        wait_until(lambda: not draining(), PATIENCE_S, "no host drained", poll_s=1.0)
    assert "have rebooted with it" in luc.luc("h1", "upgrade", "next.deb", "--reboot")


def test_after_a_power_cut_ves_come_back_in_order(luc: Servers) -> None:
    for name, first in (("safe", "risky"), ("plain", "safe")):
        luc.machines["h1"].sh(f"""sed -i '/^image/a after = ["{first}"]' {name}.luc""")
        luc.luc("h1", "apply", f"{name}.luc", "--yes")
    boots = luc.boots()
    for machine in luc.machines.values():
        machine.cut()
    for machine in luc.machines.values():
        machine.start()
    wait_until(lambda: all(luc.boots()[vm] != boots[vm] for vm in boots), LONG_S, "all guests", poll_s=0.5)
    # Not by their first ticks: a guest counts as up after a minute, and the next may then overtake it.
    said = luc.luc("h1", "events", "--limit", "1000")
    resumed = [line.split()[3] for line in said.splitlines() if line.split()[2:3] == ["vm.resume"]]
    assert resumed[-3:] == ["risky.vm", "safe.vm", "plain.vm"]
    assert "waits for safe" in said
    for name in VES:
        write_blocks(luc, "h1", name)
    check_nothing_is_lost(luc)
