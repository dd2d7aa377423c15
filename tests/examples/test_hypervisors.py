"""docs/reference/hypervisors.md: plain QEMU without libvirt, in a lab and under the conformance suite."""

import os
import re
import signal
from pathlib import Path

import pytest
from reader import save, sh

from house import documents
from lucos import lab
from lucos.hypervisors.conformance import SCENARIOS
from lucos.hypervisors.watchdog import is_frozen
from lucos.lab.processes import PATIENCE_S, wait_until
from lucos.lab.record import read_record

pytestmark = pytest.mark.lab


def typed(containing):
    """The commands of the page's console block that has this text."""
    blocks = (
        each.text
        for each in documents.blocks("console")
        if each.place.startswith("docs/reference/hypervisors.md:")
    )
    (text,) = (text for text in blocks if containing in text)
    return [line.removeprefix("# ") for line in text.splitlines()]


def until(what, condition):
    wait_until(condition, PATIENCE_S, what, poll_s=0.2)


def in_guest(line, vm="shop.web"):
    until("an answer", lambda: sh(f"luc exec {vm} true >/dev/null 2>&1; echo $?") == "0\n")
    return sh(f"luc exec {vm} '{line}'")


def test_a_guest_lives_on_plain_qemu(lab_name):
    *prepare, up, run, ps, migrate, stop, down = typed("luc lab up")
    save("reference/hypervisors.md", "toml ve", "shop", "shop.luc")

    def guests():
        return [(host.name, pid) for host in lab.lab_state(lab_name).hosts for pid in host.guests]

    def ticks():
        """Those of both hosts, as (number, boot)."""
        logs = (folder / "shop.web.log" for folder in read_record(lab_name).consoles.values())
        text = "".join(log.read_text(errors="replace") for log in logs if log.exists())
        return re.findall(r"tick (\d+) uptime=\S+ boot=(\S+)\s", text)

    def goes_on():
        seen = len(ticks())
        until("more ticks", lambda: len(ticks()) > seen + 2)
        return len({boot for _, boot in ticks()})

    for line in (*prepare, f"{up} --name {lab_name}", run):
        sh(line)
    assert not any("libvirtd" in host.pids for host in lab.lab_state(lab_name).hosts)
    ((first, pid),) = guests()
    assert re.search(rf"web .*running.* {first}", sh(ps))
    assert "Uid:\t0" not in Path(f"/proc/{pid}/status").read_text()
    in_guest("echo first >/disk/orders; sync")
    assert "is plain-qemu" in sh(f"echo 'luc doctor || true' | luc lab shell {first} --name {lab_name}")

    sh(migrate)
    ((second, pid),) = guests()
    assert (second != first, goes_on()) == (True, 1)
    in_guest("echo second >>/disk/orders; sync")

    # Without its agent the guest is frozen before the other host restarts it.
    lab.kill_agent(lab_name, second)
    until("the freeze", lambda: is_frozen(pid))
    until("the restart elsewhere", lambda: len({boot for _, boot in ticks()}) == 2)
    assert is_frozen(pid)
    lab.lab_revive(lab_name, second)
    until("the end of the old copy", lambda: [host for host, _ in guests()] == [first])
    assert in_guest("cat /disk/orders") == "first\nsecond\n"

    ((_, pid),) = guests()
    lab.stop_agent(lab_name, first)
    lab.lab_revive(lab_name, first)
    assert (in_guest("echo found"), guests(), goes_on()) == ("found\n", [(first, pid)], 2)

    os.kill(pid, signal.SIGKILL)
    until("the restart after the crash", lambda: len({boot for _, boot in ticks()}) == 3)
    assert in_guest("cat /disk/orders") == "first\nsecond\n"

    sh(stop)
    assert not guests()
    assert "stopped" in sh("luc ps shop --all")
    sh("luc rm shop --yes")
    sh(f"{down} {lab_name}")


PAIR = """
[ve]
name = "pair"
image = "mini"

[[vm]]
name = "web"

[[vm]]
name = "db"

[network]

[[disk]]
name = "{disk}"
vm = "db"
size_gib = 1
"""


def test_network_data_disk_and_memory_go_with_a_guest(lab_name):
    *prepare, up = typed("luc lab up")[:3]
    disk = f"orders{os.getpid()}"  # labs share the store, where data disks stay
    Path("pair.luc").write_text(PAIR.format(disk=disk))
    Path("uefi.luc").write_text(
        '[ve]\nname = "uefi"\nimage = "mini"\n[[vm]]\nname = "a"\nfirmware = "uefi"\n'
    )
    for line in (*prepare, f"{up} --name {lab_name}", "luc run pair.luc"):
        sh(line)
    try:
        in_guest("echo order >/dev/vdb; sync; echo awake >/memory", "pair.db")
        for line in ("luc migrate pair.db", "luc suspend pair", "luc resume pair"):
            sh(line)
        assert in_guest("head -n 1 /dev/vdb; cat /memory", "pair.db") == "order\nawake\n"
        in_guest("ping -c 1 -w 60 db", "pair.web")
        sh("luc screen pair.db -o screen.png")
        assert "cannot attach or detach" in " ".join(sh(f"luc disk detach {disk}", status=5).split())
        assert "needs firmware = uefi, and no host" in " ".join(sh("luc run uefi.luc", status=5).split())
    finally:
        sh(f"luc rm pair --yes; luc disk rm {disk} --yes; true")


def test_the_example_passes_the_suite():
    sh(typed("luc lab up")[0])
    (suite,) = typed("luc driver test")
    assert f"{len(SCENARIOS)} scenarios passed" in sh(suite)
