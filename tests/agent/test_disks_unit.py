"""The disk service as systemd starts it: it says when it serves, and waits while another process does."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lucos.cluster.disk_service import disks_dir
from lucos.cluster.pki import create_authority, issue_certificate
from lucos.control.config import AgentConfig, Identity, Images, Security, dump_config
from lucos.disks.service import control
from lucos.storage import protocol
from support.ports import free_port

HOST = "127.0.0.1"


@pytest.fixture
def config(tmp_path: Path) -> AgentConfig:
    create_authority(tmp_path)
    certificate, key = issue_certificate(tmp_path, "h1", [HOST])
    port = free_port()
    config = AgentConfig(
        Identity("h1", HOST, state_dir=str(tmp_path / "state"), socket=str(tmp_path / "run/agent.sock")),
        Security(str(tmp_path / "ca.pem"), str(certificate), str(key)),
        images=Images(port=port),
    )
    (tmp_path / "agent.toml").write_text(dump_config(config))
    return config


@pytest.fixture
def systemd(tmp_path: Path) -> Iterator[socket.socket]:
    """What hears a service say that it is ready."""
    with closing(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)) as ear:
        ear.bind(str(tmp_path / "notify"))
        ear.settimeout(60.0)
        yield ear


def test_a_second_one_takes_over_when_the_first_ends(
    config: AgentConfig, systemd: socket.socket, tmp_path: Path
) -> None:
    command = [sys.executable, "-m", "lucos.agent.disks", str(tmp_path / "agent.toml")]
    environment = {"NOTIFY_SOCKET": str(tmp_path / "notify")}
    services = []
    try:
        for _ in range(2):
            services.append(subprocess.Popen(command, env=environment))
            assert systemd.recv(100) == b"READY=1"
        folder = disks_dir(config)
        assert control.ask(folder, protocol.Names()) == []
        services[0].send_signal(signal.SIGTERM)
        assert services[0].wait(600) == 0
        assert systemd.recv(100) == b"READY=1"
        assert services[1].poll() is None
        assert control.ask(folder, protocol.Names()) == []
    finally:
        for service in services:
            service.terminate()
            service.wait(600)
