"""A real agent without guests sends alerts to real servers. All run in namespaces that end with the test."""

import os
import sys
from contextlib import closing, suppress
from pathlib import Path

from msgspec.structs import replace
from programs import PATIENCE_S, run, running

from lucos.actors.ports import RegistryDelete, RegistryPut
from lucos.actors.real.sqlite_registry import SqliteRecords
from lucos.api import Client, requests
from lucos.cluster.join.setup import SetupOptions, write_files
from lucos.common.errors import Unreachable
from lucos.control.config import Ganglia, HypervisorConfig, RegistryConfig, dump_config, load_config
from lucos.lab.processes import wait_until
from support.monitoring.receivers import mail_server, webhook

NO_HYPERVISOR = """#!/bin/sh
[ "$1" != describe ] || echo '{"protocol": 1, "name": "none"}'
"""


def test_an_agent_tells_of_a_lost_host_once_also_over_its_restart(tmp_path):
    alone = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
    script = 'ip link set lo up && mount -t tmpfs none /run && "$@"'
    settings = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[1])}
    run(*alone, "sh", "-c", script, "sh", sys.executable, __file__, tmp_path, env=settings)


def configured(folder):
    program = folder / "hypervisor"
    program.write_text(NO_HYPERVISOR)
    program.chmod(0o755)
    config = load_config(file := write_files(folder / "etc", SetupOptions("h1", "127.0.0.1"), ()))
    config = replace(
        config,
        agent=replace(config.agent, state_dir=str(folder / "state"), log=str(folder / "log")),
        hypervisor=HypervisorConfig(driver="command", program=str(program), accel="tcg"),
        registry=RegistryConfig(str(folder / "registry.db")),
        ganglia=Ganglia("127.0.0.1"),  # none runs
    )
    file.write_text(dump_config(config))
    return file


def story(folder):
    command = (sys.executable, "-m", "lucos.cli")
    start = (*command, "agent", "--config", configured(folder))

    def answers():
        assert agent.poll() is None
        with suppress(Unreachable):
            return bool(Client().call(requests.Ping()))

    def change(request):
        with closing(SqliteRecords(folder / "registry.db")) as registry:
            assert registry.answer(request, 0.0).ok

    def posted():
        while True:  # this machine may have conditions of its own
            rows = [row for row in hook.got.get(timeout=PATIENCE_S)[2]["alerts"] if row["subject"] == "h2"]
            if rows:
                return [row["state"] for row in rows]

    def mailed():
        while "h2 does not answer" not in (text := box.got.get(timeout=PATIENCE_S)[1].get_content()):
            pass
        return text

    with webhook() as hook, mail_server() as box:
        with running(*start) as agent:
            wait_until(answers, PATIENCE_S, "the agent", 0.5)
            run(*command, "alert", "add", "chat", "--webhook", input=f"{hook.url}/T0KEN\n")
            mail = ("--mail", "ops@example.org", "--server", f"127.0.0.1:{box.port}", "--tls", "none")
            run(*command, "alert", "add", "ops", *mail)
            change(RegistryPut(1, "member/h2", b'{"key": "", "address": "127.0.0.2"}', 0))
            assert posted() == ["firing"]
            assert "ALERT: h2 does not answer" in mailed()
            assert "host-lost" in run(*command, "alert", "ls")
            assert "luc_host_drive_free_bytes" in run(*command, "metrics")
            agent.terminate()
            assert agent.wait(PATIENCE_S) == 0
        with running(*start) as agent:
            wait_until(answers, PATIENCE_S, "the agent", 0.5)
            change(RegistryDelete(2, "member/h2", 1))
            assert posted() == ["over"]
            assert "OVER: h2 does not answer" in mailed()
    told = (folder / "log").read_text() + (folder / "state/events.jsonl").read_text()
    assert "alert.sent" in told
    assert "T0KEN" not in told
    assert "Traceback" not in told


if __name__ == "__main__":
    story(Path(sys.argv[1]))
