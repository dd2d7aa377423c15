"""docs/how-to/backups.md on stock servers, with real guests, a folder and S3: `make test-backups`."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from machines import NETWORK

from lucos.api import requests
from lucos.api.backups import OF_CLUSTER
from lucos.common.errors import LucError
from lucos.lab.processes import PATIENCE_S, wait_until
from servers import Servers, figures
from support.images.minio import HOSTS, Minio, running_minio
from support.stock_debian import newest_package, run, with_package

sys.path.insert(0, str(Path(__file__).parents[1] / "guests"))
from debian_disk import quick_disks

SHOP = """\
[ve]
name = "shop"
image = "mini"

[[vm]]
name = "db"
memory_mib = 96

[[disk]]
name = "orders"
vm = "db"
size_gib = 1

[backup]
keep_daily = 7
"""
VAULT = """\
[ve]
name = "vault"
image = "uefi"

[[vm]]
name = "db"
memory_mib = 384
firmware = "uefi"
tpm = true
"""
SIZED = '[ve]\nname = "{0}"\nimage = "{0}"\n\n[[vm]]\nname = "db"\nmemory_mib = 96\n'
MORE_MIB = {"small": 1, "large": 1024}
"""Data behind the file system of the mini guest."""
SEAL = """cd /run && export TPM2TOOLS_TCTI=device:/dev/tpmrm0 && tpm2_createprimary -QG ecc -c parent &&
    echo sesame | tpm2_create -QC parent -i- -c sealed && tpm2_evictcontrol -Qc sealed 0x81000007 &&
    efibootmgr -q --create-only -b 7777 --disk /dev/vda --label mine && echo kept >/note"""
UNSEAL = "tpm2_unseal -T device:/dev/tpmrm0 -c 0x81000007 && efibootmgr | grep -o mine && cat /note"
CREDENTIALS = " ".join(f"{name}={value}" for name, value in HOSTS.items())
NAS = "/mnt/nas/luc"
LONG_S = 10 * PATIENCE_S


@pytest.fixture(scope="module")
def s3(servers: Servers, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Minio]:
    folder = tmp_path_factory.mktemp("s3")
    run(*servers.outside("ip", "link", "set", "lo", "up"))  # or mc would not reach the switch's own address
    with running_minio(folder, f"{NETWORK}.254", servers.outside()) as server:
        yield server
    shutil.rmtree(folder)


def sh(servers: Servers, host: str, line: str) -> str:
    said = servers.machines[host].sh(f"set -e; {{ {line}; }} 2>&1", LONG_S)
    print(f"{host}# {line}\n{said}", end="", flush=True)
    return said


def home(servers: Servers, host: str = "h1") -> Path:
    return servers.machines[host].root / "root"


def wait_for(servers: Servers, vm: str) -> None:
    def answers() -> bool:
        with suppress(RuntimeError):
            return "up" in servers.luc("h1", "exec", vm, "'echo up'")
        return False

    wait_until(answers, LONG_S, f"an answer of {vm}", poll_s=3.0)


def guest(servers: Servers, vm: str, line: str) -> list[str]:
    wait_for(servers, vm)
    return sh(servers, "h1", f"luc exec --timeout {LONG_S:.0f} {vm} {shlex.quote(line)}").split()


def write(servers: Servers, text: str) -> None:
    guest(servers, "shop.db", f"echo {text} >/disk/note; echo {text}-orders >/dev/vdb; sync")


def read(servers: Servers, vm: str) -> list[str]:
    return guest(servers, vm, "cat /disk/note; head -n1 /dev/vdb")


def wait_for_backups(servers: Servers, target: str) -> None:
    def made() -> bool:
        with suppress(LucError):
            rows = servers.client("h1").call(requests.Schedules())
            return {row.ve for row in rows if row.target == target and row.last_s} == {"shop", OF_CLUSTER}
        return False

    wait_until(made, LONG_S, f"the scheduled backups to {target}", poll_s=2.0)


def wait_for_data(servers: Servers) -> None:
    def arrived() -> bool:
        return not any("needs the target" in row.backup for row in servers.ps().values())

    wait_until(arrived, LONG_S, "the data of restored VEs", poll_s=3.0)


def test_guests_write_data(servers: Servers) -> None:
    servers.set_up()
    shutil.copy(quick_disks() / "uefi", home(servers) / "uefi.raw")
    for name, text in (("shop", SHOP), ("vault", VAULT)):
        (home(servers) / f"{name}.luc").write_text(text)
    sh(
        servers,
        "h1",
        "luc image import uefi.raw --name uefi; rm uefi.raw; luc run shop.luc; luc run vault.luc",
    )
    write(servers, "first")
    guest(servers, "vault.db", SEAL)
    assert "the cluster has no target" in sh(servers, "h1", "luc ps")


def test_a_folder_that_one_host_has_gets_backups_by_schedule_and_by_hand(servers: Servers) -> None:
    said = sh(servers, "h2", f"mkdir /mnt/nas; luc backup target add nas {NAS}")
    assert "h1, h3 cannot open it" in said.replace(" and ", ", ")
    wait_for_backups(servers, "nas")
    write(servers, "second")
    sh(servers, "h1", 'luc backup run shop --note "before the upgrade"')
    first, second = json.loads(sh(servers, "h3", "luc backup ls shop -o json"))
    assert second["sent_bytes"] < first["sent_bytes"] / 4
    assert "none late" in sh(servers, "h1", "luc doctor | grep backups")
    assert not (servers.machines["h1"].root / "mnt/nas").exists()

    said = sh(servers, "h1", f"luc backup restore shop --backup {first['id']} --as old")
    assert "start when all data has arrived" in said
    assert read(servers, "old.db") == ["first", "first-orders"]
    sh(servers, "h1", "luc rm old --yes")


def test_s3_gets_backups_with_credentials_that_cannot_delete(servers: Servers, s3: Minio) -> None:
    sh(servers, "h3", f"{CREDENTIALS} luc backup target add far '{s3.address}' --append-only >key")
    wait_for_backups(servers, "far")
    write(servers, "third")
    sh(servers, "h1", "luc backup run shop --target far; luc backup run vault --target far")
    write(servers, "in-no-backup")
    for folder in (s3.data, servers.machines["h2"].root / NAS[1:]):
        for path in filter(Path.is_file, folder.rglob("*")):
            held = bytes(path.relative_to(folder)) + path.read_bytes()
            assert not any(word in held for word in (b"shop.db", b"vault.db", b"-orders", b"PRIVATE KEY"))


def test_a_backup_boots_as_a_test_and_as_a_copy_and_is_exported(servers: Servers) -> None:
    assert "its guest answers" in sh(servers, "h1", "luc backup verify shop --boot --target far")
    assert "verify" not in sh(servers, "h1", "luc ps -a; luc disk ls")
    assert "all data has arrived" not in sh(servers, "h2", "luc backup restore shop --as test --target far")
    assert read(servers, "test.db") == ["third", "third-orders"]
    assert read(servers, "shop.db") == ["in-no-backup", "in-no-backup-orders"]
    sh(servers, "h1", "luc rm test --yes; luc backup export orders orders.qcow2 --target far")
    assert sh(servers, "h1", "qemu-img convert orders.qcow2 o.raw; head -n1 o.raw") == "third-orders\n"
    assert "python3-guestfs" in servers.refused("h1", "backup files shop.db --target far")


def test_disks_of_two_sizes_are_backed_up(servers: Servers) -> None:
    for name, more_mib in MORE_MIB.items():
        sh(servers, "h1", f"qemu-img convert mini.qcow2 {name}.raw")
        with (home(servers) / f"{name}.raw").open("ab") as disk:
            for _ in range(more_mib):
                disk.write(os.urandom(1 << 20))
            disk.write(f"the end of {name}\n".encode().ljust(1 << 20, b"\0"))
        (home(servers) / f"{name}.luc").write_text(SIZED.format(name))
        sh(servers, "h1", f"luc image import {name}.raw --name {name}; rm {name}.raw; luc run {name}.luc")
        sh(servers, "h1", f"luc backup run {name} --target far; luc rm {name} --yes")


def test_all_servers_are_lost_and_new_ones_begin_from_the_backup(
    servers: Servers, s3: Minio, tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    sh(servers, "h1", "luc backup schedule add prod --keep-last 4; luc backup run --luc --target far")
    old = {name: (home(servers).parent / "etc/luc" / name).read_bytes() for name in ("ca.pem", "keyring")}
    key = (home(servers, "h3") / "key").read_text()
    shutil.move(servers.machines["h2"].root / "mnt/nas", tmp_path / "drive")
    for machine in servers.machines.values():
        machine.remove()
        shutil.rmtree(machine.root.parent)
    servers.bed.up(3, with_package(newest_package(), pytestconfig.getoption("debian")))
    shutil.move(tmp_path / "drive", servers.machines["h3"].root / "mnt/nas")

    (home(servers) / "key").write_text(key)
    said = sh(servers, "h1", f"{CREDENTIALS} luc init --from-backup '{s3.address}' --key-file key")
    assert "it had the VEs shop" in said
    (join,) = (line for line in said.splitlines() if line.split()[:2] == ["luc", "join"])
    for host in ("h2", "h3"):
        sh(servers, host, join)
    for name, before in old.items():
        assert before.strip() not in (home(servers).parent / "etc/luc" / name).read_bytes()
    assert "prod" in sh(servers, "h2", "luc backup schedule ls")


def test_a_guest_answers_as_soon_with_a_large_disk(servers: Servers) -> None:
    """The small one is first, and the store has nothing of it. The large one finds 14 MiB of it there."""
    for name, more_mib in MORE_MIB.items():
        began_s = time.monotonic()
        sh(servers, "h1", f"luc backup restore {name} --target far")
        started_s = time.monotonic() - began_s
        sh(servers, "h1", "luc ps")
        wait_for(servers, f"{name}.db")
        figures.append(
            f"restore with {more_mib} MiB more data: runs after {started_s:.1f} s, "
            f"answers after {time.monotonic() - began_s:.1f} s (load {os.getloadavg()[0]:.0f})"
        )
        last = f"dd if=/dev/vda bs=1M skip={64 + more_mib} 2>/dev/null | head -n1"
        assert guest(servers, f"{name}.db", last) == ["the", "end", "of", name]
        wait_for_data(servers)
        figures.append(f"  all its data has arrived after {time.monotonic() - began_s:.1f} s")
        sh(servers, "h1", f"luc rm {name} --yes")


def test_the_ves_run_again_with_their_data_and_then_need_no_target(servers: Servers, s3: Minio) -> None:
    sh(servers, "h1", "luc backup restore shop --target nas --as from-nas")
    assert read(servers, "from-nas.db") == ["second", "second-orders"]
    sh(servers, "h1", "luc rm from-nas --yes")
    sh(servers, "h1", "luc backup restore shop --target far; luc backup restore vault --target far")
    assert read(servers, "shop.db") == ["third", "third-orders"]
    assert guest(servers, "vault.db", UNSEAL) == ["sesame", "mine", "kept"]
    wait_for_data(servers)
    s3.stop()
    sh(servers, "h1", "luc image verify")
    sh(servers, "h1", "luc stop shop; luc start shop")
    assert read(servers, "shop.db") == ["third", "third-orders"]
