"""The space that backups of a replicated disk take, on the hosts and on the target.

    python -m benchmarks.images.backup_space [--mib 1024]

Three disk services run as on three hosts. The guest's data does not compress. Needs `qemu-io` and `qemu-img`.
"""

from __future__ import annotations

import argparse
import os
import random
import secrets
import shutil
import subprocess
from functools import partial
from pathlib import Path

from benchmarks.images.backups import timed
from benchmarks.images.durability import ADDRESS, Host, three_hosts
from benchmarks.images.store import MIB

from lucos.actors.disks import ImageTask, Verb
from lucos.disks.service import control
from lucos.images.peer import Peer
from lucos.model.vm.durability import REPLICATED
from lucos.model.vm.volume import seal_image, sealed
from lucos.storage import protocol
from lucos.storage.repository import Backup, Repository, Target, new_key
from lucos.storage.repository.streams import PIECE_BYTES

DISK, VOLUME = "disk", "shop.db"
PAGE_BYTES, SCATTERED_MIB = 8192, 10
HOSTS_FACTOR_MAX, ADDED_MIB_MAX = 2.2, 100


def used_mib(*folders: Path) -> int:
    lines = subprocess.run(["du", "-smc", *folders], capture_output=True, text=True, check=False).stdout
    return int(lines.split()[-2])


def back_up(host: Host, target: Target, parent: str) -> Backup:
    ask, seal = partial(control.ask, host.folder), secrets.token_hex(8)
    ask(protocol.Change(ImageTask(Verb.SEAL, seal_image(seal))))
    ask(protocol.Prepare(DISK, VOLUME, VOLUME))
    ask(protocol.Seal(DISK, seal, temporary=True))
    disks, hosts = {VOLUME: sealed(VOLUME, seal)}, {VOLUME: Peer(host.name, ADDRESS, host.settings.port)}
    request = protocol.BackUp(
        seal, target, "shop", disks, piece_bytes=PIECE_BYTES, parent=parent, hosts=hosts
    )
    backup = control.ask(host.folder, request)
    ask(protocol.Change(ImageTask(Verb.REMOVE, seal_image(seal))))
    ask(protocol.ReleaseSeal(DISK, seal))
    return backup


def write(uri: str, folder: Path, offsets: list[int], size_bytes: int) -> None:
    folder.mkdir()
    for offset in offsets:
        (folder / str(offset)).write_bytes(os.urandom(size_bytes))
    script = "".join(f"write -q -s {offset} {offset} {size_bytes}\n" for offset in offsets)
    command = ["qemu-io", "-f", "raw", "-t", "writeback", uri]
    subprocess.run(command, input=script, text=True, cwd=folder, stdout=subprocess.DEVNULL, check=True)
    shutil.rmtree(folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--mib", type=int, default=1024)
    size_mib = parser.parse_args().mib
    pages = random.Random(1).sample(range(0, size_mib * MIB, PAGE_BYTES), SCATTERED_MIB * MIB // PAGE_BYTES)
    with three_hosts() as hosts:
        host, parent, missed = hosts[0], "", False
        root = host.folder.parents[1]
        Repository.create(target := Target(str(root / "nas"), new_key()))
        uri = host.attach(DISK, VOLUME, size_mib * MIB, REPLICATED)
        host.protected(DISK, hosts)
        print(f"{'':28} {'on the hosts':>12} {'target grew':>12} {'time':>9} {'CPU':>9}")
        for what, offsets, size_bytes in (
            (f"{size_mib} MiB of data", [*range(0, size_mib * MIB, MIB)], MIB),
            (f"{SCATTERED_MIB} MiB of scattered pages", pages, PAGE_BYTES),
            ("no change", [], 0),
        ):
            write(uri, root / "data", offsets, size_bytes)
            before_mib = used_mib(root / "nas")
            cost, backup = timed(partial(back_up, host, target, parent))
            hosts_mib = used_mib(*(each.folder.parent for each in hosts))
            added_mib = used_mib(root / "nas") - before_mib
            print(f"{what:28} {hosts_mib:8} MiB {added_mib:8} MiB {cost}", flush=True)
            missed |= hosts_mib > HOSTS_FACTOR_MAX * size_mib or bool(parent and added_mib > ADDED_MIB_MAX)
            parent = backup.id
        with Repository.open(target) as repository:
            repository.export(backup, VOLUME, root / "copy")
        subprocess.run(["qemu-img", "compare", "-f", "raw", "-F", "raw", root / "copy", uri], check=True)
    if missed:
        raise SystemExit(f"the limits are {HOSTS_FACTOR_MAX} times the data, and {ADDED_MIB_MAX} MiB more")


if __name__ == "__main__":
    main()
