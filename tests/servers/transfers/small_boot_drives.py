"""Servers with 2 GiB in /var/lib/luc and a large pool. A VM with more data than that gets every operation.

The tests follow each other on the same machines.
"""

import os
import re
import shutil
import time

import pytest
from loaded_servers import BLOCK_BYTES, BOOT_DISK, FIRST_BLOCK, booted

from servers import figures
from sites import wait
from support.stock_debian import newest_package, run, with_package

DATA_MIB = int(os.environ.get("DATA_MIB", "4096"))
DURABILITY = os.environ.get("DURABILITY", "replicated")
GROWTH_MAX_MIB = min(200, DATA_MIB // 4)
BOOT, POOL, NAS = "var/lib/luc", "mnt/bulk", "/mnt/nas/luc"
NOTE = f"bs=4k count=1 conv=sync,fsync of={BOOT_DISK} seek=12288"
used_before_mib = {}


def add_drives(luc):
    for machine in luc.machines.values():
        machine.cut()
        for folder, size_mib in {BOOT: 2048, POOL: 4096 + 4 * DATA_MIB}.items():
            (place := machine.root / folder).mkdir(exist_ok=True)
            run("mkfs.ext4", "-q", file := machine.root.with_name(f"{place.name}.img"), f"{size_mib}M")
            run("mount", "-o", "loop,discard", file, place)
        machine.start()
    for machine in luc.machines.values():
        machine.wait()


def used_mib(luc, folder):
    return {name: shutil.disk_usage(each.root / folder).used >> 20 for name, each in luc.machines.items()}


def add_pool(luc):
    luc.luc("h1", f"pool add bulk /{POOL}")
    wait("three voters", lambda: "registry" not in luc.troubles("h1"))
    used_before_mib.update(used_mib(luc, BOOT))


@pytest.fixture(scope="module")
def luc(bed, pytestconfig):
    with booted(bed, 3, pytestconfig) as servers:
        add_drives(servers)
        servers.create("h2", "h3")
        add_pool(servers)
        yield servers


@pytest.fixture(scope="module")
def data(luc):
    settings = {"ve": f'durability = "{DURABILITY}"' if DURABILITY else "", "more": 'pool = "bulk"'}
    return luc.run_filled("shop", "", DATA_MIB, disk_gib=2 + DATA_MIB // 1024, **settings)


@pytest.fixture(autouse=True)
def _boot_drives(luc, request):
    yield
    if request.session.testsfailed:
        print(luc.machines["h1"].sh("luc ps; luc disk ls; luc trash ls; luc events | tail -n 40"))
    growth_mib = max(now - used_before_mib[name] for name, now in used_mib(luc, BOOT).items())
    figures.append(f"  the boot drives have grown by {growth_mib} MiB at most")
    assert growth_mib <= GROWTH_MAX_MIB


def timed(luc, command):
    began_s = time.monotonic()
    print(luc.sh("h1", f"luc {command} 2>&1"))
    figures.append(f"luc {command}: {time.monotonic() - began_s:.1f} s with {DATA_MIB} MiB")


def write_note(luc, text):
    luc.in_guest("shop", f"echo {text} | dd {NOTE}")


def check(luc, name, data, note, samples=4):
    """The guest has the note, and these many blocks from all over its data."""
    luc.wait_up(name)
    read = f"dd if={BOOT_DISK} iflag=direct count=1"
    blocks = f"busybox seq {FIRST_BLOCK + data.copies - 1} -{data.copies // samples} {FIRST_BLOCK}"
    digests = f"for n in $({blocks}); do {read} bs={BLOCK_BYTES} skip=$n | busybox md5sum; done"
    assert luc.in_guest(name, f"{read} bs=4k skip=12288 | head -n 1") == note
    assert {line.split()[0] for line in luc.in_guest(name, digests).splitlines()} == {data.md5}


def test_a_checkpoint_is_restored_and_the_restore_is_undone(luc, data):
    write_note(luc, "old")
    timed(luc, "checkpoint create shop")
    write_note(luc, "new")
    timed(luc, "checkpoint restore shop --yes")
    check(luc, "shop", data, "old")
    timed(luc, "trash restore ve shop --yes")
    check(luc, "shop", data, "new")


def test_memory_is_saved_in_the_pool_and_resumed_on_another_host(luc, data):
    boot_id = luc.in_guest("shop", read := "cat /proc/sys/kernel/random/boot_id")
    timed(luc, "checkpoint create shop --memory --note memory")
    timed(luc, "checkpoint restore shop --yes")
    host = luc.host_of("shop")
    timed(luc, "suspend shop")
    assert [*(luc.machines[host].root / POOL).glob("luc-*/saved/*.save")]
    luc.sh("h1", f"! luc host drain {host} >said 2>&1; grep 'luc resume' said")
    timed(luc, "resume shop")
    assert luc.host_of("shop") != host
    luc.luc("h1", f"host undrain {host}")
    check(luc, "shop", data, "new")
    assert luc.in_guest("shop", read) == boot_id


def test_the_vm_stops_and_starts(luc, data):
    timed(luc, "stop shop")
    timed(luc, "start shop")
    check(luc, "shop", data, "new")


def test_a_clone_starts(luc, data):
    timed(luc, "clone shop copy")
    check(luc, "copy", data, "new")
    luc.luc("h1", "rm copy --yes")
    luc.luc("h1", "trash purge --yes")


@pytest.mark.parametrize("stopped", [False, True])
def test_the_vms_host_is_drained(luc, data, stopped):
    host = luc.host_of("shop")
    if stopped:
        luc.luc("h1", "stop shop")
    timed(luc, f"host drain {host}")
    if stopped:
        luc.luc("h1", "start shop")
    luc.luc("h1", f"host undrain {host}")
    assert luc.host_of("shop") != host
    check(luc, "shop", data, "new")


def test_the_vm_is_removed_and_recovered_with_its_checkpoint(luc, data):
    timed(luc, "rm shop --yes")
    timed(luc, "trash restore ve shop --yes")
    check(luc, "shop", data, "new")
    timed(luc, "checkpoint restore shop --checkpoint 1 --yes")
    check(luc, "shop", data, "old")


def test_a_checkpoint_brings_a_removed_vm_back_from_the_trash(luc, data):
    write_note(luc, "removed")
    with (luc.home() / "shop.luc").open("a") as file:
        file.write('[[vm]]\nname = "web"\nmemory_mib = 96\npool = "bulk"\n')
    luc.luc("h1", "apply shop.luc --yes")
    luc.luc("h1", "rm shop.db --yes")
    timed(luc, "checkpoint restore shop --checkpoint 1 --yes")
    check(luc, "shop", data, "old")


def test_the_checkpoints_stay_in_pools_when_a_host_fails_and_returns(luc, data):
    if luc.host_of("shop") == "h1":
        luc.luc("h1", "migrate shop.db h2")
    write_note(luc, "failed")
    luc.luc("h1", "stop shop")
    luc.luc("h1", "checkpoint create shop --note stopped")
    (machine := luc.machines[luc.disk("shop").node]).cut()
    wait("the loss of its host", lambda: "does not answer" in luc.safety("shop"))
    timed(luc, "start shop")
    check(luc, "shop", data, "failed")
    machine.start()
    machine.wait()
    wait("its former disk", lambda: "no VM has" in luc.sh("h1", "luc doctor --all || true"))
    timed(luc, "checkpoint restore shop --checkpoint 1 --yes")
    check(luc, "shop", data, "old")


def test_the_vm_is_backed_up(luc, data):
    write_note(luc, "saved")
    luc.sh("h1", f"mkdir /mnt/nas; luc backup target add nas {NAS} >key")
    timed(luc, "backup create shop")
    luc.luc("h1", "backup create --cluster")
    check(luc, "shop", data, "saved")


def test_all_servers_are_lost_and_new_ones_restore_the_backup(luc, data, tmp_path, pytestconfig):
    key, nas = (luc.home() / "key").read_text(), luc.machines["h1"].root / "mnt/nas"
    for machine in luc.machines.values():
        machine.cut()
    shutil.move(nas, tmp_path / "drive")
    luc.bed.down()
    luc.bed.up(3, with_package(newest_package(), pytestconfig.getoption("debian")))
    add_drives(luc)
    shutil.move(tmp_path / "drive", nas)
    (luc.home() / "key").write_text(key)
    said = luc.luc("h1", f"cluster create --from-backup {NAS} --key-file key")
    for host in ("h2", "h3"):
        luc.sh(host, re.findall(r"^ *(luc .*join .*)", said, re.MULTILINE)[0])
    add_pool(luc)
    timed(luc, "backup restore shop")
    check(luc, "shop", data, "saved", samples=data.copies)
