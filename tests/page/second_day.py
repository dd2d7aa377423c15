"""An administrator's second day in a browser, checked inside a real Debian guest: `make test-second-day`.

The tests are the steps of one story, so they run in order.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
from contextlib import closing, suppress
from pathlib import Path

import pytest
from libguestfs import libguestfs_environment
from page_lab import PageLab
from playwright.sync_api import expect
from visitor import button, check, done, follow, go, more, outcome

import lucos
from guests.debian_disk import lean_disk
from lucos.api import requests
from lucos.common.errors import LucError
from lucos.lab import lab_down
from lucos.lab.host import STORE
from lucos.lab.network import holder_pid
from lucos.lab.processes import wait_until
from lucos.lab.record import read_record
from lucos.storage.library import Library

BOOT_S = 900.0
CLIENT, ADDRESS, SECOND_ADDRESS = "192.0.2.1", "192.0.2.50", "192.0.2.99"
IDENTITY = (
    "cat /etc/machine-id /etc/ssh/*ed25519_key.pub /sys/class/dmi/id/product_uuid /sys/class/net/eth0/address"
)


class Day:
    """One host, whose eth2 leads to the administrator's machine."""

    def __init__(self, lab, folder):
        self.lab, self.folder = lab, folder
        # Labs share their images, and VMs have images of their names.
        self.image, self.wiki, self.test, self.staging, self.fresh = (
            f"{lab.name}-{word}" for word in ("debian", "wiki", "test", "staging", "fresh")
        )
        self.view = f"#/vms/{self.wiki}.{self.wiki}"

    def prepare(self):
        self.client(f"""ssh-keygen -q -t ed25519 -N '' -f key
            mkdir nas
            ip link add office up type veth peer name eth2 netns {holder_pid(self.lab.name, "h1")}
            ip address add {CLIENT}/24 dev office
            luc image import {lean_disk()} --name {self.image}""")

    def client(self, script):
        environment = os.environ | {
            "LUC_SOCKET": str(self.lab.root.path),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(Path(lucos.__file__).parents[1]),
        }
        words = [*self.lab.inside("switch"), "ssh-agent", "sh", "-ec", script]
        return subprocess.check_output(
            words, cwd=self.folder, env=environment, text=True, timeout=BOOT_S
        ).strip()

    def ssh(self, shown, command):
        options = "-F /dev/null -o UserKnownHostsFile=known -o StrictHostKeyChecking=accept-new"
        return self.client(f'ssh() {{ command ssh {options} "$@"; }}; ssh-add -q key; {shown} {command}')

    def guest(self, line, ve=""):
        def run(line):
            return self.lab.call(requests.Exec(ve or self.wiki, line, BOOT_S))[0]

        def is_ready():
            with suppress(LucError):
                return run("test -e /run/sshd.pid").code == 0

        wait_until(is_ready, BOOT_S, "sshd, which starts after cloud-init", poll_s=3.0)
        ran = run(line)
        assert ran.code == 0, ran
        return ran.out.strip()

    def soon(self, condition):
        self.guest(f"for _ in $(seq 60); do {condition} && exit 0; sleep 2; done; exit 1")

    def remove(self, ve):
        self.lab.call(requests.Kill(ve))
        self.lab.call(requests.Delete(ve))


@pytest.fixture(scope="module")
def day(tmp_path_factory):
    name, folder = f"d{os.getpid()}", tmp_path_factory.mktemp("day")
    try:
        with pytest.MonkeyPatch.context() as patch:
            for variable, value in libguestfs_environment(folder).items():
                patch.setenv(variable, value)
            day = Day(PageLab(name, nodes=1, sites=1, cpus=2.0, memory_mib=4096), folder)
        day.prepare()
        yield day
    finally:
        lab_down(name)
        with closing(Library(STORE.parent)) as images:
            for image in [*images.catalogue.all()]:
                if image.name.startswith(f"{name}-"):
                    images.catalogue.remove(image.name)


@pytest.fixture
def page(day, visit):
    return visit(day.lab, f"{day.view}?tab=settings")


def create_vm(page, day, name, image, fields):
    go(page, f"#/new?image={image}")
    for label, value in {
        "Name": name,
        "Public ssh keys": (day.folder / "key.pub").read_text(),
        **fields,
    }.items():
        page.get_by_label(label, exact=True).first.fill(value)
    button(page, "Create VM").click()
    console, anyway = page.get_by_label("Terminal input"), button(page, "Create it anyway")
    expect(console.or_(anyway)).to_be_attached()
    if anyway.count():
        anyway.click()
    expect(console).to_be_attached()
    go(page, f"#/vms/{name}.{name}")


def ssh_commands(page, count):
    commands = page.locator(".facts .command code")
    expect(commands).to_have_count(count)
    return commands.all_inner_texts()


def test_a_new_vm_and_its_ssh_command(day, page):
    create_vm(page, day, day.wiki, day.image, {"Memory in GiB": "0.375", "Disk in GiB": "2"})
    day.guest(f"echo Monday >/srv/diary; {IDENTITY} >/srv/identity")
    assert day.ssh(*ssh_commands(page, 1), "hostname") == day.wiki


def test_a_data_disk(day, page):
    disk = f"/dev/disk/by-id/virtio-{day.lab.name}-data"
    done(page, "Add a disk", fields={"Name": f"{day.lab.name}-data", "Size in GiB": "1"})
    day.soon(f'[ "$(blockdev --getsize64 {disk})" = {1 << 30} ]')
    done(page, "Enlarge", fields={"Size in GiB": "2"})
    day.soon(f'[ "$(blockdev --getsize64 {disk})" = {2 << 30} ]')
    done(page, "Detach")
    day.soon(f"! test -e {disk}")


def test_a_lan(day, page):
    go(page, "#/lans")
    done(page, "Add a LAN", fields={"Name": "office", "Interface": "eth2"})
    expect(page.get_by_role("row", name="office")).to_contain_text("1 of 1 host")
    check(page, "lans")


def test_a_nic_and_a_published_port(day, page):
    done(page, "Add a NIC", fields={"LAN": "office", "Address": f"{ADDRESS}/24"})
    day.soon(f"ping -c 1 -W 1 -I {ADDRESS} {CLIENT}")
    done(page, "Publish a port", fields={"Port": "2222", "Port in the guest": "22"})
    follow(page, "Summary")
    for each in day.guest("hostname -I; cat /sys/class/net/e*/address").split():
        expect(page.get_by_role("table", name="Addresses")).to_contain_text(each)
    check(page, "vm-summary")
    assert [day.ssh(each, "hostname") for each in ssh_commands(page, 3)] == [day.wiki] * 3


def test_the_filter_drops_a_second_address_until_it_is_allowed(day, page):
    ping = f"ping -c 3 -W 1 -I {SECOND_ADDRESS} {CLIENT}"
    day.guest(f"ip address replace {SECOND_ADDRESS}/24 dev eth1 && ! {ping}")
    expect(page.locator(".note", has_text="filter drops")).to_contain_text(SECOND_ADDRESS)
    check(page, "vm-drops")
    done(page, "Edit NIC", fields={"Further addresses": SECOND_ADDRESS})
    day.soon(ping)


def test_the_firewall(day, page):
    def is_open():
        return bool(day.client(f"ssh-keyscan -T 10 -t ed25519 {ADDRESS} || true"))

    assert is_open()
    done(page, "Edit firewall", fields={"Rules": "tcp/443\ntcp/22 from 198.51.100.0/24"})
    wait_until(lambda: not is_open(), 120, "the closing of port 22")
    expect(page.locator(".facts", has_text="tcp/443")).to_be_visible()
    done(page, "Edit firewall", fields={"Rules": "tcp/443\ntcp/22"})
    wait_until(is_open, 120, "the opening of port 22")


def test_more_memory_cpus_and_disk(day, page):
    def size():
        line = "nproc; awk '/MemTotal/ {print $2}' /proc/meminfo; blockdev --getsize64 /dev/vda"
        cpus, memory_kib, disk_bytes = map(int, day.guest(line).split())
        return cpus, memory_kib > 384 << 10, disk_bytes >> 30

    done(page, "Resize", fields={"CPUs": "2", "Memory in GiB": "0.5", "Boot disk in GiB": "3"})
    assert size()[:2] == (1, False)
    done(page, "Reboot to apply")
    expect(page.get_by_role("table", name="Pending changes")).to_be_hidden()
    assert size() == (2, True, 3)
    day.guest(f"{IDENTITY} | diff - /srv/identity && ping -c 1 -w 30 -I {ADDRESS} {CLIENT}")


def test_a_clone_has_the_data_and_its_own_identity(day, page):
    done(more(page), "Clone", fields={"Name of the clone": day.test, "LAN address": "192.0.2.51/24"})
    assert "2222" in str(outcome(page))
    assert day.guest("hostname; cat /srv/diary", day.test).split() == [day.test, "Monday"]
    assert {*day.guest(IDENTITY, day.test).splitlines()}.isdisjoint(day.guest(IDENTITY).splitlines())
    day.soon("ping -c 1 -W 1 192.0.2.51")


def test_a_renamed_vm_keeps_both(day, page):
    before = day.guest(f"echo Tuesday >/srv/diary; {IDENTITY} /srv/diary", day.test)
    go(page, f"#/vms/{day.test}.{day.test}")
    expect(page.locator(".page h1")).to_contain_text(day.test)
    done(more(page), "Rename", fields={"New name": day.staging})
    expect(page.locator(".page h1")).to_contain_text(day.staging)
    assert day.guest(f"{IDENTITY} /srv/diary", day.staging) == before
    assert day.ssh(ssh_commands(page, 2)[0], "hostname") == day.staging
    day.remove(day.staging)


def test_a_vm_from_a_template(day, page):
    done(more(page), "Make a template")
    outcome(page)
    create_vm(page, day, day.fresh, f"{day.wiki}-base", {})
    assert day.guest("cat /srv/diary; nproc", day.fresh).split() == ["Monday", "2"]
    assert {*day.guest(IDENTITY, day.fresh).splitlines()}.isdisjoint(day.guest(IDENTITY).splitlines())
    assert day.ssh(*ssh_commands(page, 1), "hostname") == day.fresh
    day.remove(day.fresh)


def test_a_scheduled_backup(day, page):
    day.guest("head -c 1000001 /dev/urandom >/srv/größe")
    go(page, "#/backups?tab=targets")
    done(page, "Add a target", fields={"Name": "nas", "Address": str(day.folder / "nas")})
    outcome(page)
    page.go_back()
    done(page, "Backup schedule", fields={"Every": "6 h"})
    wait_until(
        lambda: any(row.name == day.wiki for row in day.lab.call(requests.Backups())),
        BOOT_S,
        "the first backup",
        poll_s=3.0,
    )


def test_one_file_from_the_backup(day, page):
    def download(name):
        with page.expect_download() as started:
            button(page.get_by_role("row", name=name), "Download").click()
        return started.value.path()

    follow(page, "Backups")
    follow(page, "Files")
    button(page, "Open").click()
    expect(button(page, "srv/").or_(page.get_by_role("alert"))).to_have_text("srv/", timeout=BOOT_S * 1000)
    with tarfile.open(download("srv/")) as archive:
        assert archive.extractfile("./diary").read() == b"Monday\n"
    button(page, "srv/").click()
    assert day.client(f"sha256sum <{download('größe')}") == day.guest("sha256sum </srv/größe")
    check(page, "backup-files")


def test_a_snapshot(day, page):
    day.guest("echo Wednesday >/srv/diary")
    follow(page, "Checkpoints")
    done(page, "Take a checkpoint", fields={"Note": "before the upgrade"})
    day.guest("rm /srv/diary; sync")
    done(page.get_by_role("row", name="before the upgrade"), "Restore", confirm=day.wiki)
    assert day.guest("cat /srv/diary") == "Wednesday"


def test_a_deleted_vm_from_the_trash(day, page):
    day.guest("echo Thursday >/srv/diary; sync")
    done(more(page), "Delete", confirm=day.wiki)
    go(page, "#/storage?tab=trash")
    done(page.get_by_role("table", name="Deleted VMs").get_by_role("row", name=day.wiki), "Restore")
    assert day.guest("cat /srv/diary") == "Thursday"


def test_a_deleted_vm_from_the_backup(day, page):
    day.remove(day.wiki)
    go(page, "#/backups")
    done(page.get_by_role("row", name=f"{day.wiki} deleted").last, "Restore")
    assert day.guest(f"{IDENTITY} | diff - /srv/identity && cat /srv/diary") == "Monday"
    go(page, day.view)
    assert [day.ssh(each, "hostname") for each in ssh_commands(page, 3)] == [day.wiki] * 3


def test_the_nic_and_its_lan_are_removed(day, page):
    done(page, "Remove NIC")
    day.soon("! test -e /sys/class/net/eth1")
    go(page, "#/lans")
    done(page.get_by_role("row", name="office"), "Remove")
    expect(page.get_by_role("row", name="office")).to_be_hidden()


def test_an_invitation(day, page):
    host = read_record(day.lab.name).host("h1")
    shutil.copy(host.cell_dir / "pki/ca.key", host.root_dir / "etc/luc")  # as luc init would
    go(page, "#/hosts")
    done(page, "Invite a host")
    assert outcome(page)[0].startswith(f"luc join {day.lab.state.hosts[0].address}")
