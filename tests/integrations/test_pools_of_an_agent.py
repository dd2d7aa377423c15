"""`luc pool` on a real agent without guests, in namespaces that end with the test."""

import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from programs import PATIENCE_S, running
from test_alerts_of_an_agent import configured

from lucos.api import Client, requests
from lucos.common.errors import Unreachable
from lucos.disks.guest.attachment import Attach
from lucos.disks.service import control
from lucos.lab.processes import wait_until
from lucos.storage import protocol
from support.storage.pool_drives import Drive

LUC = (sys.executable, "-m", "lucos.cli")


@pytest.mark.slow
def test_a_pool_is_added_drained_lost_and_removed(tmp_path):
    alone = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    script = 'ip link set lo up && mount -t tmpfs none /run && "$@"'
    settings = {**os.environ, "PYTHONPATH": os.pathsep.join((str(Path(__file__).parents[1]), *sys.path))}
    command = (*alone, "sh", "-c", script, "sh", sys.executable, __file__, tmp_path)
    subprocess.run(command, env=settings, check=True)


def luc(line, *, fails=False):
    ran = subprocess.run([*LUC, *line.split()], input="", capture_output=True, text=True, check=False)
    print(f"$ luc {line}\n{ran.stdout}{ran.stderr}", flush=True)
    assert bool(ran.returncode) == fails
    return ran.stdout + ran.stderr


def answers():
    with suppress(Unreachable):
        return bool(Client().call(requests.Ping()))


def story(folder):
    with running(*LUC, "agent", "--config", configured(folder)):
        wait_until(answers, PATIENCE_S, "the agent", 0.5)
        assert "a-z" in luc(f"pool add Fast {folder}", fails=True)
        assert "same file system" in luc(f"pool add fast {folder}", fails=True)
        drive = Drive(folder / "mnt")
        assert "ready" in luc(f"pool add fast {drive.path}")
        control.ask(folder / "state/guests", protocol.Make(disk="base+disk", size_bytes=1 << 20, image=""))
        control.ask(folder / "state/guests", Attach("d", "base+disk", "shop.db", pool="fast"))
        assert re.search(r"shop.db +1(.0)? MiB +(in use|stopped|in the trash)", luc("pool show fast"))
        assert re.search(r"(?s)holds 1 disk.*within minutes", luc("pool rm fast", fails=True))
        assert "to itself" in luc("pool drain fast --to fast", fails=True)
        assert "drained to default" in luc("pool drain fast")
        luc("pool undrain fast")
        wait_until(lambda: Client().call(requests.Pools("fast"))[0].disks, PATIENCE_S, "the move back", 0.5)
        drive.fail()
        condition = 'luc_host_condition{kind="pool"} 1'
        wait_until(lambda: condition in Client().call(requests.Metrics()), PATIENCE_S, "the condition", 0.5)
        assert "the pool fast has failed" in luc("host ls")
        assert "on h1, where the pool fast has failed" in luc("disk ls")
        assert "has failed" in luc("pool drain fast", fails=True)
        assert "shop.db" in luc("pool rm fast --host h1 --force", fails=True)
        luc("pool rm fast --host h1 --force --yes")
    assert "Traceback" not in (folder / "log").read_text() + (folder / "state/disks.log").read_text()


if __name__ == "__main__":
    story(Path(sys.argv[1]))
