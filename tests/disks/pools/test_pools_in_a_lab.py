"""A real guest changes pools, migrates, and outlives a drain and a failed drive."""

import os
import shlex
from contextlib import ExitStack, closing

import pytest

from live.live_luc import LiveLuc
from lucos.api import requests
from lucos.environments.vefile.reader import parse_ve
from lucos.lab import lab_down, lab_together, lab_up
from lucos.lab.demo import wait_booted
from lucos.lab.host import STORE
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.storage.library import Library
from lucos.storage.mini import install_mini
from support.storage.pool_drives import Drive

pytestmark = [pytest.mark.lab, pytest.mark.slow]

VE = """
[ve]
name = "{name}"
image = "mini"
[[vm]]
name = "db"
workload = "tick"
[[disk]]
name = "{name}"
vm = "db"
size_gib = 1
pool = "fast"
[reliability]
restart = "on-failure"
"""


def test_a_guest_outlives_moves_and_a_failed_drive(tmp_path):
    name = f"p{os.getpid()}"
    vm, text = f"{name}.db", VE.format(name=name)
    (file := tmp_path / "ve.luc").write_text(text)
    with closing(Library(STORE.parent)) as images:
        install_mini(images, progress=print)
    with ExitStack() as stack:
        drives = {it: stack.enter_context(closing(Drive(tmp_path / it, 512))) for it in ("h1", "h2")}
        stack.callback(lab_down, name)
        lab_together(lab_up(name, nodes=3, cpus=1.0, registry="etcd"))
        luc = LiveLuc(name, parse_ve(text))
        stack.callback(luc.news.close)
        stack.callback(lab_down, name)
        stack.callback(lambda: print(luc.luc("events").stdout, luc.luc("pool", "show", "fast").stdout))

        def sh(line, *, fails=False):
            ran = luc.luc(*shlex.split(line))
            print(f"$ luc {line}\n{ran.stdout}{ran.stderr}")
            assert bool(ran.returncode) == fails
            return ran.stdout + ran.stderr

        def wait_in_fast():
            def settled():
                counts = [len(row.disks) for row in luc.client().call(requests.Pools("fast"))]
                return counts == [2, 2] and not luc.ps()[vm].at_risk

            wait_until(settled, PATIENCE_S, "both disks and their replicas in the pool", poll_s=1.0)

        assert "no host has" in sh(f"run {file}", fails=True)
        assert "same file system" in sh(f"pool add fast {tmp_path}", fails=True)
        for host, drive in drives.items():
            sh(f"pool add fast {drive.path} --host {host}")
        sh(f"run {file}")
        wait_booted(name, [vm])
        luc.ask(vm, "write first one")
        assert "default -> fast" in sh("set db --pool fast")
        wait_in_fast()
        luc.ask(vm, "write second two")

        first = luc.where()[vm]
        (second,) = drives.keys() - {first}
        assert "lacks the pool fast" in sh("migrate db h3", fails=True)
        sh(f"migrate db {second}")
        wait_in_fast()
        assert "is used by" in sh("pool rm fast", fails=True)
        assert "drained to default" in sh("pool drain fast")
        assert not [path for drive in drives.values() for path in drive.path.glob("*/*/[!.]*/disk")]
        sh("pool undrain fast")
        wait_in_fast()
        luc.ask(vm, "write third three")
        luc.assert_one_life(vm)

        drives[second].fail()
        wait_until(lambda: len(luc.boots()[vm]) == 2, PATIENCE_S / 3, "the failover", poll_s=1.0)
        assert luc.where()[vm] == first
        assert [luc.ask(vm, f"read {it}") for it in ("first", "second", "third")] == ["one", "two", "three"]
        assert "has failed" in sh("pool ls")
        wait_until(
            lambda: "the pool fast has failed" in sh("host ls"), PATIENCE_S, "the condition", poll_s=3.0
        )
        assert "no other host has the pool fast" in sh("disk ls")
        sh(f"pool rm fast --host {second} --force --yes")
        sh("trash purge --yes")

        # The last copy is lost too. No start may take it for an empty disk.
        drives[first].fail()
        sh("kill db --yes")
        sh(f"set db --pool default --pool {name}=default")
        assert "--from-store" in sh("start db", fails=True)
        sh("start db --from-store")
