"""luc ssh and luc forward: what ssh is told, and bytes on their way to a VM."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from fake_agent import WEB1, FakeAgent
from msgspec.structs import replace

from lucos.api import requests
from lucos.api.answers import Info, Login
from lucos.common.errors import Refused
from lucos.control.queries.listings import ways_to
from lucos.environments.vefile.reader import parse_ve

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIE"


@pytest.fixture
def ssh(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., list[str]]:
    """Run `luc ssh` with a program in the place of ssh; its arguments."""
    program = tmp_path / "ssh"
    program.write_text('#!/bin/sh\nfor word; do printf "%s\\n" "$word"; done\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def run(*arguments: str) -> list[str]:
        command = [sys.executable, "-m", "lucos.cli", "ssh", *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()

    return run


def test_ssh_knows_the_vm_and_asks_nothing(agent: FakeAgent, ssh: Callable[..., list[str]]) -> None:
    agent.answers["login"] = Login("shop.web1", "anna", KEY, ("ssh-rsa AAAAB3",))
    *options, end, vm, command, argument = ssh("web1", "ls", "-l")
    assert (end, vm, command, argument) == ("--", "shop.web1", "ls", "-l")
    assert rf"KnownHostsCommand=/bin/echo -e shop.web1 {KEY}\nshop.web1 ssh-rsa AAAAB3" in options
    assert {"StrictHostKeyChecking=yes", "HostKeyAlias=shop.web1", "User=anna"} < set(options)
    assert any(option.endswith(f"forward --socket {agent.path} - shop.web1:22") for option in options)


def test_ssh_asks_about_a_vm_that_has_its_own_key(agent: FakeAgent, ssh: Callable[..., list[str]]) -> None:
    agent.answers["login"] = Login("shop.web1")
    options = ssh("bob@web1")
    assert "User=bob" in options
    assert not [option for option in options if "StrictHostKeyChecking" in option]


def test_a_port_of_this_machine_leads_to_a_vm(agent: FakeAgent) -> None:
    agent.answers["login"] = Login("shop.web1")
    command = [sys.executable, "-m", "lucos.cli", "forward", "0", "web1:80"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as luc:
        assert luc.stderr
        said = luc.stderr.readline()
        try:
            assert said.endswith("leads to port 80 of shop.web1; ctrl-C ends it\n")
            with socket.create_connection(
                ("127.0.0.1", int(said.split()[0].rpartition(":")[2])), 10
            ) as caller:
                caller.sendall(b"hello")
                caller.shutdown(socket.SHUT_WR)
                assert caller.makefile("rb").read() == b"HELLO"
        finally:
            luc.terminate()
    assert agent.asked(requests.Connect) == [requests.Connect("shop.web1", 80)]


def test_a_vm_that_takes_no_connections(agent: FakeAgent, luc: Callable[..., tuple[int, str, str]]) -> None:
    agent.answers["connect"] = Refused("shop.web1, port 81: Connection refused", hint="luc console shop.web1")
    code, _, said = luc("forward", "-", "web1:81")
    assert (code, "Connection refused" in said) == (5, True)
    assert luc("forward", "8080", "web1")[0] == 2


def test_run_ends_with_how_to_reach_what_it_started(
    agent: FakeAgent, luc: Callable[..., tuple[int, str, str]], tmp_path: Path
) -> None:
    text = 've = {name = "shop", image = "mini"}\nvm = [{name = "web"}]\n'
    ve = parse_ve(
        f'{text}publish = [{{port = 443, to = "web:8443"}}, {{port = 80, to = "web", address = "192.0.2.9"}}]'
    )
    agent.answers["info"] = Info("ve", "shop", facts=ways_to(ve, "192.0.2.1"))
    agent.answers["ps"] = [replace(WEB1, address="10.64.1.2")]
    (tmp_path / "shop.luc").write_text(ve.source)
    code, _, said = luc("run", tmp_path / "shop.luc")
    assert code == 0
    everywhere = "192.0.2.1:443 leads to port 8443 of web, the same at every host"
    assert f"published: {everywhere}; 192.0.2.9:80 leads to port 80 of web\n" in said
