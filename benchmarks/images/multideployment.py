"""One measurement of experiments/multideployment.toml, printed as JSON. Needs root."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from benchmarks.images import deploy
from benchmarks.images.links import Host, hosts

BLOCK = 64 * 1024


def mirrors(folder: Path, blob: str, origin: Host, others: list[Host], offsets: list[int]) -> float:
    for host in others:
        host.run(deploy.prepare, host.address, origin.address, [other.address for other in others])
    began_s = time.monotonic()
    for host in others:
        host.begin(deploy.boot, folder / host.address, blob, offsets)
    return max(host.end() for host in others) - began_s


def tree(folder: Path, _blob: str, origin: Host, others: list[Host], _offsets: list[int]) -> float:
    """Reads of the finished copy count as taking no time."""
    for host in others:
        host.run(deploy.take_copies)
    return deploy.copy_as_tree(folder, [origin, *others])


def qcow2(folder: Path, _blob: str, origin: Host, others: list[Host], offsets: list[int]) -> float:
    """Each host has an overlay on one file, which the origin serves by NBD."""
    base, pid = folder / "base.qcow2", folder / "pid"
    run("qemu-img", "convert", "-f", "raw", "-O", "qcow2", folder / "image", base)
    options = ("--read-only", "--persistent", "--shared=0", "--fork", f"--pid-file={pid}")
    origin.run(run, "qemu-nbd", *options, f"--bind={origin.address}", base)
    try:
        began_s = time.monotonic()
        for host in others:
            host.begin(read_overlay, folder / host.address, origin.address, offsets)
        return max(host.end() for host in others) - began_s
    finally:
        os.kill(int(pid.read_text()), signal.SIGKILL)


def read_overlay(overlay: Path, origin: str, offsets: list[int]) -> float:
    run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", f"nbd://{origin}", overlay)
    run("qemu-io", *(f"--cmd=read -q {offset} {BLOCK}" for offset in offsets), overlay)
    return time.monotonic()


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def main() -> None:
    ways = {way.__name__: way for way in (mirrors, tree, qcow2)}
    parser = argparse.ArgumentParser(prog="python -m benchmarks.images.multideployment", description=__doc__)
    parser.add_argument("how", choices=ways)
    parser.add_argument("hosts", type=int)
    parser.add_argument("read", choices=("boot", "all"))
    parser.add_argument("--link-mib-s", type=int, default=deploy.LINK_MIB_S)
    parser.add_argument("--image-mib", type=int, default=deploy.IMAGE_MIB)
    asked = parser.parse_args()
    if os.geteuid():
        parser.error("only root can make hosts with links of their own")
    size_mib = asked.image_mib
    offsets = deploy.working_set(size_mib) if asked.read == "boot" else list(range(0, size_mib << 20, BLOCK))
    with (
        tempfile.TemporaryDirectory() as name,
        hosts(asked.hosts + 1, asked.link_mib_s) as (origin, *others),
    ):
        blob = origin.run(deploy.serve_image, Path(name), size_mib)
        duration_s = ways[asked.how](Path(name), blob, origin, others, offsets)
        sent_mib = [host.sent_bytes() / 2**20 for host in (origin, *others)]
        cpu_s = sum(host.run(time.process_time) for host in others)
    traffic = {"traffic_mib": sum(sent_mib), "origin_mib": sent_mib[0]}
    print(json.dumps({"duration_s": duration_s, "cpu_s": cpu_s, **traffic}))


if __name__ == "__main__":
    main()
