"""A real guest's site loses power, is recovered in another site, and returns."""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import closing

import pytest

from lucos.common.retries import poll
from lucos.disks.guest.generations import Generations
from lucos.lab import lab_down, lab_kill, lab_revive, lab_shell_argv, lab_up
from lucos.lab.host import STORE
from lucos.storage.library import Library

pytestmark = [pytest.mark.lab, pytest.mark.slow]

PATIENCE_S = 150.0
FILE = """[ve]
name = "{name}"
image = "{name}-base"
durability = "every 20 s to s1"
[[vm]]
name = "db"
[[vm]]
name = "web"
disk = "fresh"
[[disk]]
name = "{name}d"
vm = "db"
size_gib = 1
"""
# At any instant, the data disk has the root disk's number, or the one before.
WRITER = """n=100000; while :; do n=$((n+1))
for to in /disk/n /dev/vdb; do echo $n | dd of=$to conv=notrunc,fsync; done; sleep 0.3; done"""


@pytest.fixture
def name():
    """The site s1 uses the machine's image store, which outlives the lab."""
    with closing(Library(STORE.parent)) as images:
        before = {image.name for image in images.catalogue.all()}
        yield (name := f"dr{os.getpid()}")
        for image in {image.name for image in images.catalogue.all()} - before:
            if image.startswith((name, "standby-")):
                images.catalogue.remove(image)
                Generations(images.blobs).forget(image)


def test_a_guest_restarts_in_another_site_with_its_disks_as_of_one_instant(tmp_path, name):
    (file := tmp_path / "ve.luc").write_text(FILE.format(name=name))

    def luc(host, *words, check=True, stdin=""):
        argv = [*lab_shell_argv(name, host), "-c", '"$@"', "-", sys.executable, "-m", "lucos.cli", *words]
        done = subprocess.run(
            argv, input=stdin, capture_output=True, text=True, check=False, timeout=PATIENCE_S
        )
        print(time.strftime("%X"), host, *words, "\n", done.stdout, done.stderr, flush=True)
        assert not (check and done.returncode)
        return done.stdout + done.stderr * bool(done.returncode)

    def guest(host, script):
        assert poll(
            lambda: luc(host, "exec", f"{name}.db", "echo up", check=False) == "up\n", 3.0, PATIENCE_S
        )
        return luc(host, "exec", f"{name}.db", script)

    def numbers(host):
        return [*map(int, guest(host, "cat /disk/n; head -c 7 /dev/vdb").split())]

    def copied_after(time_s):
        asked_s, rows = time.time(), json.loads(luc("h2", "site", "ls", "--format", "json"))
        return any(row["lag_s"] is not None and asked_s - row["lag_s"] > time_s for row in rows)

    try:
        lab_up(name, nodes=2, sites=2, rtt_ms=100.0, autonomous=("s2",))
        luc("h2", "image", "clone", "mini", f"{name}-base")
        luc("h2", "run", str(file))
        luc("h2", "kill", f"{name}.web", "--yes")
        token = re.findall(r"luc_[\w-]+", luc("h1", "token", "create", "dr", "--role", "admin"))[0]
        assert poll(
            lambda: "logged in to" in luc("h2", "site", "login", check=False, stdin=token), 3.0, PATIENCE_S
        )
        luc("h2", "site", "protect", name)
        assert poll(lambda: copied_after(0.0), 8.0, PATIENCE_S)
        guest("h2", f"setsid sh -c '{WRITER}' </dev/null >/dev/null 2>&1 & sleep 3")
        written, written_s = numbers("h2"), time.time()
        assert "s2 answers" in luc("h1", "site", "recover", "s2", "--yes", check=False)
        assert poll(lambda: copied_after(written_s), 8.0, PATIENCE_S)
        assert len(json.loads(luc("h2", "image", "log", f"{name}.db", "--format", "json"))) <= 5
        lab_kill(name, "h2")

        recover = "h1", "site", "recover", "s2", "--yes"
        assert poll(lambda: "missing writes" in luc(*recover, check=False), 10.0, 60.0 + PATIENCE_S)
        root, data = numbers("h1")
        assert written[1] <= data <= root <= data + 1

        luc("h1", "site", "rm", "s2", "--yes")
        lab_revive(name, "h2")
        assert poll(lambda: "stopped here" in luc("h2", "info", name, check=False), 8.0, PATIENCE_S)
        assert "vm.resume" not in luc("h2", "events")
        luc("h1", "start", f"{name}.web")
        luc("h1", "kill", name, "--yes")
        luc("h2", "start", f"{name}.db")
        assert numbers("h2")[1] > data

        luc(
            "h1", "site", "recover", "s2", "--ve", name, "--as", f"{name}b", "--before", "2100-01-01", "--yes"
        )
    finally:
        lab_down(name)
