"""Types the README's commands on a fresh Debian that has only make: `make test-readme`.

The machine is a container with the last commit of this checkout. It shares this machine's network, as the
commands install packages. Its disk is deleted in the end.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # as a program, it has no conftest

from support.stock_debian import (
    CACHE,
    CODENAMES,
    INSTALL,
    NSPAWN,
    ROOT,
    bare,
    mounted,
    run,
    share_pip_settings,
)

_SCRIPT = f"""
for groups in /sys/fs/cgroup/ /sys/fs/cgroup/*/; do mount -o remount,bind,rw $groups 2>/dev/null || true; done
# A container has no loop devices, on which the tests of pools make their drives.
mknod /dev/loop-control c 10 237; for number in $(seq 0 63); do mknod /dev/loop$number b 7 $number; done
update-ca-certificates >/dev/null; apt-get update -qq; {INSTALL} make >/dev/null
cd /srv/luc
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--debian", type=int, choices=CODENAMES, default=13)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("commands", nargs="*", default=["make demo", "make test"])
    asked = parser.parse_args()
    layers = bare(asked.debian)
    with tempfile.TemporaryDirectory(dir=CACHE) as folder, mounted(layers, Path(folder, "readme")) as root:
        run("git", "clone", "-q", "--no-hardlinks", ROOT, root / "srv/luc")
        (root / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")  # as Debian's installer does
        options = [f"--bind={device}" for device in ("/dev/fuse", "/dev/net/tun")]
        options += share_pip_settings(root)
        options += ["--capability=all", "--as-pid2", f"--machine=readme{os.getpid()}", "-D", str(root)]
        script = (
            _SCRIPT + "".join(f"echo '# {line}'; time {line}\n" for line in asked.commands) * asked.rounds
        )
        writable = {**os.environ, "SYSTEMD_NSPAWN_API_VFS_WRITABLE": "yes"}
        done = subprocess.run([*NSPAWN, *options, "bash", "-ec", script], env=writable, check=False)
    sys.exit(done.returncode)


if __name__ == "__main__":
    main()
