"""Long operations that write to or read from the image store or a backup target."""

import re
from contextlib import contextmanager
from functools import cache
from threading import Lock

from loaded_servers import DATA_DISK, MEMORY
from machines import TRANSFER_PORT
from waves import Command, wave

from lucos.api import requests
from sites import wait
from support.images.minio import OWNER, running_minio

OFFICE = "h4"
"""No host of the cluster. It has an S3 server, and a user who is logged in over HTTPS."""
HTTPS_PORT = 7443
_BACKING_UP = Lock()


def log_in(luc, machine):
    token = re.search(r"luc_\S+", luc.luc("h1", "web enable"))[0]
    login = f"echo {token} | luc login https://{luc.machines['h1'].address}:{HTTPS_PORT}; echo done"
    wait("the login", lambda: luc.sh(machine, login))


@contextmanager
def office(luc):
    """Yields the ports that carry data."""
    machine, folder = luc.machines[OFFICE], luc.bed.folder / "s3"
    folder.mkdir()
    with running_minio(folder, machine.address, ["nsenter", f"--target={machine.init}", "-n"]) as luc.s3:
        luc.s3.mc("mb", "test/public")
        luc.s3.mc("anonymous", "set", "download", "test/public")
        credentials = " ".join(f"{name}={value}" for name, value in OWNER.items())
        luc.sh("h1", f"{credentials} luc backup target add far '{luc.s3.address}' --scrub-days 0")
        log_in(luc, OFFICE)
        yield TRANSFER_PORT, HTTPS_PORT, int(luc.s3.address.rpartition(":")[2])


def publish(luc, file, size_mib):
    """Put a disk on a web server. Returns its data, and its URL with the option for its checksum."""
    data = luc.write_file(OFFICE, file, size_mib)
    luc.s3.mc("cp", luc.home(OFFICE) / file, "test/public")
    checksum = luc.sh(OFFICE, f"sha256sum {file}; rm {file}").split()[0]
    return data, f"{luc.s3.address.partition('endpoint=')[2]}/public/{file} --checksums {checksum}"


def with_data_disk(luc, name, host, size_mib):
    disk = f'[[disk]]\nname = "{name}"\nvm = "db"\nsize_gib = 1'
    return luc.run_filled(name, host, size_mib, DATA_DISK, more=disk)


@wave(hosts=4)
def uploads(luc):
    luc.create("h2", "h3")
    with office(luc) as ports:
        yield
        yield luc.throttle(3, ports, ["h1", "h2", "h3"]) + luc.throttle(1.5, ports, [OFFICE])


@uploads.case(requests.Checkpoint)
def checkpoint_create(luc, size_mib):
    data = luc.run_filled("point", "h1", size_mib)
    yield Command("h2", "checkpoint create point")
    luc.check_image("point.db", data)


@uploads.case(requests.Suspend)
def suspend(luc, size_mib):
    data = luc.run_filled("sleeper", "h2", size_mib // 2, MEMORY)
    yield Command("h2", "suspend sleeper")
    luc.luc("h1", "resume sleeper")
    luc.check_vm("sleeper", data, "h2")


@uploads.case(requests.Stop)
def stop_to_the_store(luc, size_mib):
    data = luc.run_filled("stopped", "h3", size_mib)
    yield Command("h1", "stop stopped --store")
    luc.check_image("stopped.db", data)


@uploads.case(requests.Clone)
def clone(luc, size_mib):
    data = luc.run_filled("original", "h1", size_mib, ve='durability = "every 1 h"')
    yield Command("h3", "clone original twin")
    luc.check_vm("twin", data, vm="twin")


@uploads.case(requests.CreateTemplate)
def template(luc, size_mib):
    data = luc.run_filled("model", "h2", size_mib)
    yield Command("h1", "template model golden")
    luc.check_image("golden", data)


@uploads.case(requests.Delete)
def rm_keeping_disks(luc, size_mib):
    data = luc.run_filled("removed", "h3", size_mib)
    yield Command("h3", "rm removed --keep-disks --yes")
    luc.check_image("removed-db", data)


@uploads.case(requests.SnapshotDisk)
def disk_snapshot(luc, size_mib):
    data = with_data_disk(luc, "orders", "h1", size_mib)
    yield Command("h1", "disk snapshot orders")
    latest = max(
        int(number)
        for number in re.findall(r'"version": *(\d+)', luc.luc("h1", "image log orders+disk -o json"))
    )
    luc.check_image(f"orders+disk@{latest}", data)


@uploads.case(requests.DetachDisk)
def disk_detach(luc, size_mib):
    data = with_data_disk(luc, "archive", "h2", size_mib)
    yield Command("h3", "disk detach archive")
    luc.check_image("archive+disk", data)


@uploads.case(requests.CloneImage, requests.FindImage)
def image_clone_of_a_seal(luc, size_mib):
    data = luc.run_filled("sealed", "h3", size_mib, ve='durability = "replicated"')
    wait("the replica", lambda: re.fullmatch(r"replicated to \w+", luc.safety("sealed")))
    luc.luc("h1", "checkpoint create sealed")
    yield Command("h2", "image clone sealed.db unsealed")
    luc.check_image("unsealed", data)


@uploads.case(requests.Apply)
def replica_sync(luc, size_mib):
    def pending():
        state = luc.safety("safe")
        return not re.fullmatch(r"replicated to \w+", state) and state

    data = luc.run_filled("safe", "h1", size_mib)
    replicated = 'durability = "replicated"'
    yield Command("h1", f"apply --yes {luc.describe('safe', 'h1', ve=replicated)}", pending)
    luc.luc("h1", "apply --yes", luc.describe("safe", ve=replicated))
    luc.luc("h1", "migrate safe.db", luc.safety("safe").split()[-1])  # the replica becomes the disk
    luc.check_vm("safe", data)


@uploads.case(requests.ImportImage)
def import_by_socket(luc, size_mib):
    data = luc.write_file("h2", "local.raw", 2 * size_mib)
    yield Command("h2", "image import local.raw --name local")
    luc.check_image("local", data)


@uploads.case(requests.ImportImage)
def import_by_url(luc, size_mib):
    data, url = publish(luc, "public.raw", size_mib)
    yield Command("h2", f"image import {url} --name public")
    luc.check_image("public", data)


@uploads.case(requests.ImportImage)
def import_by_https(luc, size_mib):
    data = luc.write_file(OFFICE, "remote.raw", size_mib)
    yield Command(OFFICE, "image import remote.raw --name remote")
    luc.check_image("remote", data)


@uploads.case(requests.FetchImage)
def image_fetch(luc, size_mib):
    data, url = publish(luc, "cloud.raw", size_mib)
    luc.luc("h1", "image source add cloud:1", url)
    yield Command("h3", "image fetch cloud:1")
    luc.check_image("cloud-1", data)


@uploads.case()
def image_commit(luc, size_mib):
    data = luc.write_file("h1", "changes.raw", 2 * size_mib)
    luc.sh("h1", "truncate -r changes.raw served.raw; luc image import served.raw --name served")
    luc.sh("h1", "systemd-run luc image serve served --nbd unix:/run/served.sock")
    write = "qemu-img convert -n -f raw changes.raw 'nbd+unix:///?socket=/run/served.sock'; echo done"
    wait("the NBD server", lambda: luc.sh("h1", write))
    yield Command("h1", "image commit served")
    luc.check_image("served", data, "h2")


@uploads.case(requests.RunBackup)
def backup_create(luc, size_mib):
    data = luc.run_filled("saved", "h3", size_mib)
    yield Command("h1", "backup create saved")
    luc.luc("h1", "backup export saved.db saved.raw")
    luc.check_file("h1", "saved.raw", data)


@uploads.case(requests.Recover)
def trash_restore_disk(luc, size_mib):
    data = luc.run_filled("gone", "h2", size_mib)
    luc.luc("h1", "rm gone --yes")
    (disk,) = (it for it in luc.client("h1").call(requests.Disks(set_aside=True)) if it.name == "gone.db")
    yield Command("h1", f"trash restore disk {disk.id} --as found")
    luc.check_image("found+disk", data)


@uploads.case(requests.Launch, requests.Store)
def launch_from_a_stopped_disk(luc, size_mib):
    data = luc.run_filled("parent", "h3", size_mib)
    luc.luc("h1", "stop parent")
    yield Command("h2", "launch parent.db child")
    luc.check_vm("child", data, vm="child")


@wave(hosts=4)
def downloads(luc):
    """h3 joins when the others have both copies of all data, so it reads everything over its link."""
    luc.create("h2")
    with office(luc) as ports:
        yield
        luc.join("h3")
        for host in ("h1", "h2"):
            luc.client("h1").call(requests.Drain(host, wait=False))
        yield luc.throttle(4, ports, ["h3"]) + luc.throttle(1.5, ports, ["h1", "h2", OFFICE])


def imported(luc, name, size_mib):
    data = luc.write_file("h1", f"{name}.raw", size_mib)
    luc.sh("h1", f"luc image import {name}.raw --name {name}; rm {name}.raw")
    return data


def backed_up(luc, size_mib):
    """The data of the VE `lost`, which only the backup target has."""
    with _BACKING_UP:
        return _back_up(luc, size_mib)


@cache
def _back_up(luc, size_mib):
    data = luc.run_filled("lost", "", 2 * size_mib)  # h3 restores it, over the faster link
    luc.sh("h1", "luc backup create lost; luc rm lost --yes; luc trash purge --yes")
    return data


@downloads.case(requests.ExportImage)
def export_by_socket(luc, size_mib):
    data = imported(luc, "local", 2 * size_mib)
    yield Command("h3", "image export local local.raw")
    luc.check_file("h3", "local.raw", data)


@downloads.case(requests.ExportImage)
def export_by_https(luc, size_mib):
    data = imported(luc, "remote", size_mib)
    yield Command(OFFICE, "image export remote remote.raw")
    luc.check_file(OFFICE, "remote.raw", data)


@downloads.case(requests.VerifyImages)
def image_verify(luc, size_mib):
    imported(luc, "verified", size_mib)
    yield Command("h3", "image verify")


@downloads.case()
def image_prefetch(luc, size_mib):
    data = imported(luc, "early", 2 * size_mib)
    yield Command("h3", "image prefetch early")
    luc.check_image("early", data, "h3")


@downloads.case(requests.RestoreBackup)
def backup_restore(luc, size_mib):
    def pending():
        state = luc.ps()["lost.db"].backup
        return "needs the target" in state and state

    data = backed_up(luc, size_mib)
    yield Command("h1", "backup restore lost", pending)
    luc.check_vm("lost", data)


@downloads.case(requests.VerifyBackups)
def backup_verify(luc, size_mib):
    backed_up(luc, size_mib)
    yield Command("h2", "backup verify lost")


@downloads.case(requests.ReadBackup)
def backup_export(luc, size_mib):
    data = backed_up(luc, size_mib)
    yield Command("h2", "backup export lost.db lost.raw")
    luc.check_file("h2", "lost.raw", data)


@downloads.case(requests.Resume)
def resume_on_another_host(luc, size_mib):
    data = luc.run_filled("sleeper", "", size_mib // 2, MEMORY)
    luc.luc("h1", "suspend sleeper")
    yield Command("h1", "resume sleeper")
    luc.check_vm("sleeper", data)


@downloads.case(requests.Restore)
def checkpoint_restore(luc, size_mib):
    data = luc.run_filled("point", "", size_mib // 2, MEMORY)
    luc.sh("h1", "luc checkpoint create point --memory; luc stop point")
    yield Command("h2", "checkpoint restore point --yes")
    luc.check_vm("point", data)
