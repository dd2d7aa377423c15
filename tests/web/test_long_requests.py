"""Requests outlast the client's timeout, an outage and their login. Their handlers are played."""

import asyncio
import dataclasses
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from lucos.agent import api_server
from lucos.agent.catalog import TABLE
from lucos.agent.web import gate, logins
from lucos.api import Client, client, requests
from lucos.api.login import SavedLogin, save_login
from lucos.api.remote import open_remote
from lucos.api.web import Role
from lucos.cli.main import main
from lucos.common.errors import OperationFailed, Unreachable
from lucos.common.jsonlines import encode_line
from lucos.lab.processes import PATIENCE_S, wait_until

REQUEST = requests.Undrain("h2")
PASSWORD = "correct horse battery staple"


@pytest.fixture
def queue(monkeypatch):
    """`REQUEST` waits until `released` is set."""
    made = SimpleNamespace(entered=threading.Event(), released=threading.Event())

    async def handler(context, _request):
        await context.progress("h2", "waiting for the migration of shop.db")
        made.entered.set()
        await asyncio.to_thread(made.released.wait, PATIENCE_S)

    def send(path):
        answer = pool.submit(Client(path).call, REQUEST)
        assert made.entered.wait(PATIENCE_S)
        return answer

    monkeypatch.setitem(TABLE, type(REQUEST), dataclasses.replace(TABLE[type(REQUEST)], handler=handler))
    with ThreadPoolExecutor() as pool:
        made.send = send
        yield made
        made.released.set()


def test_a_command_without_a_progress_display_says_what_it_waits_for(luc, queue, capsys):
    queue.released.set()
    with pytest.raises(SystemExit):
        main(["host", "undrain", "h2", "--socket", luc.root.path])
    assert capsys.readouterr().err == "h2: waiting for the migration of shop.db\n"


def test_a_call_rides_out_missing_heartbeats(luc, queue, monkeypatch, caplog):
    monkeypatch.setattr(api_server, "HEARTBEAT_S", 1.0)
    answer = queue.send(luc.root.path)
    monkeypatch.setattr(client, "ANSWER_TIMEOUT_S", 0.01)
    wait_until(lambda: "does not answer; waiting" in caplog.text, PATIENCE_S, "the notice")
    queue.released.set()
    assert answer.result() is None


def test_a_call_gives_up_after_the_longest_outage(luc, queue, monkeypatch):
    monkeypatch.setattr(api_server, "HEARTBEAT_S", 1.0)
    answer = queue.send(luc.root.path)
    monkeypatch.setattr(client, "OUTAGE_S", 0.01)
    monkeypatch.setattr(client, "ANSWER_TIMEOUT_S", 0.01)
    assert "luc operation show" in answer.exception().hint


def test_queued_commands_leave_connections_for_others(luc, queue, monkeypatch):
    queue.send(luc.root.path)
    monkeypatch.setattr(api_server.Api, "connections_max", 1)
    assert luc.root.call(requests.Operations(0))


@pytest.mark.parametrize("removed", [False, True])
@pytest.mark.parametrize("kind", ["token", "session"])
def test_expiry_ends_only_endless_requests(luc, queue, monkeypatch, tmp_path, kind, removed):
    def session():
        return luc.http("", "/auth/login", {"user": user, "password": PASSWORD}).body["result"]["secret"]

    def follow(secret):
        line = open_remote(SavedLogin(luc.url, secret, luc.ca.read_text()))
        line.settimeout(PATIENCE_S)
        line.sendall(encode_line({"op": "events", "args": {"follow": True, "limit": 0}, "heartbeat": True}))
        assert line.recv(1)
        return closing(line)

    monkeypatch.setenv("LUC_LOGIN", str(tmp_path / "login.json"))
    monkeypatch.setattr(gate, "RECHECK_S", 0.1)
    luc.user(user := f"{kind}{removed:d}", Role.GOVERN, PASSWORD)
    secret = luc.token(user, user=user, valid_s=3600.0) if kind == "token" else session()
    save_login(SavedLogin(luc.url, secret, luc.ca.read_text()))
    answer = queue.send(luc.url)
    with follow(secret) as events:
        tomorrow = SimpleNamespace(time=lambda: time.time() + 86_400, monotonic=time.monotonic)
        for module in (gate, logins):
            monkeypatch.setattr(module, "time", tomorrow)
        while events.recv(4096):
            pass
    # This login deletes the expired session. When its logout takes effect, the gate has seen that.
    with follow(other := session()) as events:
        luc.http(other, "/auth/logout", {})
        while events.recv(4096):
            pass
    if removed:
        luc.root.call(requests.RemoveUser(user))
        # The gate closes the connection and cancels the operation, in either order.
        with pytest.raises((Unreachable, OperationFailed), match=r"was revoked|user was removed"):
            answer.result()
    else:
        queue.released.set()
        assert answer.result() is None


def test_a_removed_token_cancels_its_detached_operation(luc, queue, monkeypatch):
    monkeypatch.setattr(gate, "RECHECK_S", 0.1)
    name = luc.http(luc.token("leaked", Role.GOVERN), "/v1/undrain", {"node": "h2"}).body["operation"]
    assert luc.root.call(requests.ShowOperation(name)).state == "running"
    luc.root.call(requests.RemoveToken("leaked"))
    with pytest.raises(OperationFailed, match="its token or user was removed"):
        luc.root.call(requests.WaitOperation(name))
