"""Three servers go from 0.2.0 to this release, by an offline upgrade: `make test-upgrade`.

The tests follow each other on the same machines. These have Debian 12, as that release fails on 13.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from machines import Bed

from lucos.api import requests
from lucos.common.errors import LucError
from lucos.lab.campaign.observer import Blocks, lacking
from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers
from support.machines.releases import COMMITS
from support.stock_debian import ROOT, layer, newest_package, run, with_package

VE = """
[ve]
name = "{name}"
image = "mini"
{ve}
[[vm]]
name = "vm"
memory_mib = 96
workload = "tick"
{more}
"""
_DISK = '[[disk]]\nname = "{}"\nvm = "vm"\nsize_gib = 1\n'
_RESTART = '[reliability]\nrestart = "on-failure"\n'
# By VE: lines for its [ve], and further tables.
VES = {
    "plain": ("", _DISK.format("plain")),
    "safe": ('durability = "replicated"', _RESTART),
    "risky": ("", _DISK.format("risky") + _RESTART),
    "cold": ("", _DISK.format("cold")),
    "asleep": ("", _DISK.format("asleep")),
}
WRITE_BLOCKS = "'setsid luc-blocks >/dev/ttyS0 2>&1 </dev/null &'"
RUNNING = ("plain", "safe", "risky")
at_checkpoint: dict[str, Blocks] = {}


def previous_package(version: str) -> Path:
    """Built once, from the history of this checkout, with the libraries that the release pins."""
    commit = COMMITS[version]

    def build(folder: Path) -> None:
        if subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT, capture_output=True).returncode:
            pytest.skip(f"this checkout lacks the commit {commit}")
        with TemporaryDirectory() as temporary:
            tree = Path(temporary)
            run("bash", "-o", "pipefail", "-c", f'git archive {commit} | tar -x -C "{tree}"', cwd=ROOT)
            for name in ("setup-python", "setup-page", "build-deb"):
                for script in tree.glob(f"scripts/{name}.sh"):
                    run(script, env=os.environ | {"PYTHON": "/usr/bin/python3"})
            shutil.move(tree / "dist", folder)

    (folder,) = layer(f"package-{commit}", [], build)
    return next(folder.glob("*.deb"))


@pytest.fixture(scope="module")
def luc(bed: Bed) -> Iterator[Servers]:
    # The servers reach no archive when they are upgraded.
    new_needs = ("wireguard-tools", "wireguard-go")
    servers = Servers(bed, bed.up(3, with_package(previous_package("0.2.0"), 12, new_needs)))
    servers.set_up()
    servers.watch([f"{ve}.vm" for ve in VES])
    servers.vms = [f"{ve}.vm" for ve in RUNNING]
    with closing(servers.observer):
        yield servers


@pytest.fixture(autouse=True)
def _logs(luc: Servers, request: pytest.FixtureRequest) -> Iterator[None]:
    """The machines are gone when one reads of a failure."""
    yield
    if request.session.testsfailed:
        print(luc.machines["h1"].sh("luc ps; luc disk ls; luc events | tail -n 40; true"))
        for machine in luc.machines.values():
            print(machine.sh("journalctl -u luc-agent -u luc-disks -n 30"))


def volumes(*ves: str) -> list[str]:
    return [name for ve in ves for name in (f"{ve}.vm", *([f"{ve}+disk"] if ve != "safe" else ()))]


def wait_flushed(luc: Servers, *ves: str) -> None:
    since_s, ledger = time.time() + 1.0, luc.observer.ledger

    def flushed() -> bool:
        return all((last := ledger.latest(volume)) and last.last_s > since_s for volume in volumes(*ves))

    wait_until(flushed, PATIENCE_S, f"blocks on all disks of {', '.join(ves)}", poll_s=0.2)


def write_blocks(luc: Servers, host: str, ve: str) -> None:
    """A guest counts before its agent answers."""

    def answers() -> bool:
        with suppress(RuntimeError):
            return "up" in luc.luc(host, "exec", ve, "--", "'echo up'")
        return False

    wait_until(answers, PATIENCE_S, f"an answer of {ve}", poll_s=1.0)
    luc.luc(host, "exec", ve, "--", WRITE_BLOCKS)
    wait_flushed(luc, ve)


def boot(luc: Servers, host: str, command: str, ve: str) -> None:
    """Type a command after which a guest boots. It then writes blocks, a workload that the release lacks."""
    before = getattr(luc.observer.last(f"{ve}.vm"), "boot", "")
    luc.luc(host, command)
    wait_until(
        lambda: (last := luc.observer.last(f"{ve}.vm")) and last.boot != before, PATIENCE_S, f"{ve} up"
    )
    write_blocks(luc, host, ve)


def move(luc: Servers, host: str, *ves: str) -> None:
    for ve in ves:
        if luc.where(host)[f"{ve}.vm"] != host:
            luc.luc(host, "migrate", f"{ve}.vm", host)
    wait_flushed(luc, *ves)


def upgrade_offline(luc: Servers, *running: str) -> None:
    """The package refuses to skip a release, and the administrator does what it says. VEs stay stopped."""
    h1, install = luc.machines["h1"], "apt-get install -qqy --no-install-recommends ./new.deb"
    for machine in luc.machines.values():
        shutil.copy(newest_package(), machine.root / "root/new.deb")
    before = h1.sh("luc --version")
    assert "upgrade offline" in h1.sh(f"{install} 2>&1 || true")
    assert h1.sh("luc --version") == before

    for ve in running:
        luc.luc("h1", "stop", ve)
    for line in ("systemctl stop luc-agent luc-disks", install, "systemctl start luc-agent"):
        for machine in luc.machines.values():
            machine.sh(line)

    def collects_garbage(host: str) -> bool:
        """A host does that once all hosts have reported their new release."""
        with suppress(RuntimeError, LucError):
            states = [row.status for row in luc.client(host).call(requests.Nodes())]
            return states == ["alive"] * len(luc.machines) and bool(luc.luc(host, "image", "gc"))
        return False

    for host in luc.machines:
        luc.wait(partial(collects_garbage, host), f"garbage collection on {host}")


def check_nothing_is_lost(luc: Servers) -> None:
    assert not [*map(str, luc.observer.ledger.setbacks()), *luc.observer.ledger.damaged]
    assert not luc.observer.ran_twice, luc.observer.ran_twice


def listed(luc: Servers, *words: str) -> list[dict[str, str]]:
    return json.loads(luc.machines["h1"].sh(f"luc {' '.join(words)} -o json || true"))


def test_the_previous_release_has_vms_of_all_kinds(luc: Servers) -> None:
    for name, (ve, more) in VES.items():
        (luc.machines["h1"].root / f"root/{name}.luc").write_text(VE.format(name=name, ve=ve, more=more))
        boot(luc, "h1", f"run {name}.luc", name)
    at_checkpoint.update({volume: luc.observer.ledger.flushed(volume) for volume in volumes("risky")})
    luc.luc("h1", "checkpoint", "risky")
    luc.luc("h1", "stop", "cold")
    move(luc, "h2", "asleep")
    luc.luc("h1", "suspend", "asleep")
    move(luc, "h1", "plain", "safe")
    move(luc, "h3", "risky")


def test_all_volumes_are_listed_after_the_upgrade(luc: Servers) -> None:
    upgrade_offline(luc, *RUNNING)
    names = sorted(volume.removesuffix("+disk") for volume in volumes(*VES))
    assert sorted(row["name"] for row in listed(luc, "disk", "ls")) == names
    assert not listed(luc, "disk", "ls", "--set-aside")


def test_the_doctor_names_the_ve_that_would_lose_data(luc: Servers) -> None:
    (finding,) = (each for each in listed(luc, "doctor") if each["check"] == "volumes")
    assert "risky.vm" in str(finding)
    assert 'durability = "replicated"' in finding["fix"]


def test_the_stopped_ves_start_and_the_suspended_one_resumes(luc: Servers) -> None:
    slept = luc.observer.last("asleep.vm").boot
    for ve in (*RUNNING, "cold"):
        boot(luc, "h2", f"start {ve}", ve)
    luc.luc("h3", "resume", "asleep")
    wait_flushed(luc, "asleep")
    assert luc.observer.last("asleep.vm").boot == slept
    check_nothing_is_lost(luc)


def test_guests_find_all_their_blocks_at_their_next_boot(luc: Servers) -> None:
    for ve in ("safe", "asleep"):
        luc.luc("h1", "stop", ve)
        boot(luc, "h1", f"start {ve}", ve)
    check_nothing_is_lost(luc)
    assert not listed(luc, "disk", "ls", "--set-aside")


def test_the_checkpoint_is_restored(luc: Servers) -> None:
    ledger = luc.observer.ledger
    boot(luc, "h2", "restore risky --yes", "risky")
    assert sorted(setback.volume for setback in ledger.setbacks()) == sorted(at_checkpoint)
    for volume, blocks in at_checkpoint.items():
        assert not lacking(ledger.latest(volume).found, blocks)
