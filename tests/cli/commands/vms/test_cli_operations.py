"""`luc operation` and keys, with two agents' real API over simulated hosts. Clients and agents go away."""

from __future__ import annotations

import asyncio
import json
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar

import pytest

from lucos.actors import Message, node_of
from lucos.actors.message import decode_frame, encode_frame
from lucos.actors.ports import REGISTRY, RegistryPut
from lucos.agent.catalog import TABLE
from lucos.agent.operations import records
from lucos.api import Client, answers, requests
from lucos.api.requests.base import Command
from lucos.common.errors import InputError, OperationFailed, Unreachable
from lucos.control import journal
from lucos.control.context import Caller, Context, Permission
from lucos.control.journal import AskOperation, Journal, OperationTold
from lucos.control.table import Entry
from lucos.environments.messages import ENVIRONMENTS, Survey
from lucos.model import Plan
from lucos.model.rules.script import RulesChange
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.simulated_agent import SimulatedAgent

Luc = Callable[..., Any]
SHOP = '[ve]\nname = "shop"\nimage = "mini"\n[[vm]]\nname = "web"\ncount = 2\n'
WEB = "shop.web1"
PATIENCE_S = 60.0
ME = Caller.local(os.getuid(), os.getpid()).name


class Host(SimulatedAgent):
    """While `slow`, the trackers carry out no order. Other hosts reach its journal while it is `up`."""

    def __init__(self, folder: Path, beside: Host | None = None) -> None:
        self.socket = str(folder / ("h2.sock" if beside else "h1.sock"))
        self.hosts: dict[str, Host] = beside.hosts if beside else {}
        self.up, self.slow, self.has_registry = True, False, True
        self.loses_answer = False
        self.orders, self.ordered, self.done = 0, threading.Event(), asyncio.Event()
        super().__init__(Path(self.socket), SchedulerSettings(), beside=beside)
        self.hosts[self.node] = self
        self._deliver, self.runtime.deliver = self.runtime.deliver, self.deliver

    async def ask(self, to: str, question: Callable[[int], Message], timeout_s: float) -> Any:
        message = question(1)
        if isinstance(message, AskOperation):
            other = self.hosts[node_of(to)]
            if not other.up:
                raise Unreachable(f"{to} did not answer")
            other.journal.receive(decode_frame(encode_frame(to, "", message))[2], "")
            return other.told
        if to == REGISTRY and not self.has_registry:
            raise Unreachable("registry: no answer")
        if isinstance(message, RegistryPut) and self.loses_answer:
            self.loses_answer = False
            await super().ask(to, question, timeout_s)
            raise Unreachable("registry: no answer")
        if to == ENVIRONMENTS and not isinstance(message, Survey):
            self.orders += 1
            if self.slow:
                self.ordered.set()
                await self.done.wait()
        return await super().ask(to, question, timeout_s)

    def deliver(self, to: str, message: Message, sender: str) -> None:
        if isinstance(message, OperationTold):
            self.told = message
        else:
            self._deliver(to, message, sender)

    def begin(self, request: requests.Request[Any], key: str = "") -> tuple[Client, Future[Any], str]:
        """Send a request, and return when its order waits for the trackers: client, answer and id."""
        self.slow, client, pool = True, Client(self.socket), ThreadPoolExecutor(1)
        answer = pool.submit(client.call, request, key=key, answer_timeout_s=PATIENCE_S)
        pool.shutdown(wait=False)
        assert self.ordered.wait(PATIENCE_S)
        return client, answer, self.latest().id

    def latest(self) -> answers.OperationRow:
        return Client(self.socket).call(requests.Operations())[-1]

    def finish(self) -> None:
        self._loop.call_soon_threadsafe(self.done.set)

    def stop(self, *, crash: bool) -> None:
        self.up, self.has_registry = False, not crash
        self._in_loop(self._api.close())

    def start(self) -> None:
        self.up, self.has_registry, self.journal = True, True, Journal(self)
        self._in_loop(self._api.start())


@pytest.fixture
def h1(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, luc: Luc) -> Iterator[Host]:
    """It has started `shop`. `luc` asks the other host, h2."""
    monkeypatch.setattr(records, "POLL_S", 0.01)
    monkeypatch.setattr(journal, "RETRY_S", 0.01)
    first = Host(tmp_path)
    second = Host(tmp_path, first)
    monkeypatch.setenv("LUC_SOCKET", second.socket)
    (tmp_path / "shop.luc").write_text(SHOP)
    assert luc("run", tmp_path / "shop.luc", "--socket", first.socket).code == 0
    first.orders = 0
    yield first
    second.close()
    first.close()


def shown(luc: Luc, name: str) -> Any:
    return json.loads(luc("operation", "show", name, "-o", "json").out)


def states(luc: Luc) -> dict[str, str]:
    return {row["id"]: row["state"] for row in json.loads(luc("ps", "shop", "-o", "json").out)}


def hang_up(host: Host, client: Client, answer: Future[Any], name: str) -> None:
    """As Ctrl-C does."""
    client.hang_up()
    with pytest.raises(Unreachable) as ended:
        answer.result(PATIENCE_S)
    assert f"luc operation show {name}" in ended.value.hint
    host.latest()  # the agent has seen the end of the connection before it answers another


def test_another_host_tells_the_result_after_the_client_has_gone(h1: Host, luc: Luc) -> None:
    client, answer, name = h1.begin(requests.Pause(WEB))
    hang_up(h1, client, answer, name)
    line = luc("operation", "ls").out.splitlines()[-1].split()
    assert line[:6] == [name, "pause", WEB, "running", ME, "h1"]
    assert luc("operation", "wait", name, "--timeout", "0").code == 4
    h1.finish()
    assert luc("operation", "wait", name).code == 0
    assert "finish" not in shown(luc, name)["note"]
    h1.stop(crash=False)
    assert [(each["vm"], each["state"]) for each in shown(luc, name)["result"]] == [(WEB, "paused")]
    assert "ended already" in luc("operation", "cancel", name).err


@pytest.mark.parametrize("how", ["Ctrl-C", "cancel"])
def test_a_cancelled_operation_begins_no_further_step(h1: Host, luc: Luc, how: str) -> None:
    client, answer, name = h1.begin(requests.Delete(WEB, keep_disks=True))
    if how == "cancel":
        assert "the hosts finish what they have begun" in luc("operation", "cancel", name).out
    else:
        hang_up(h1, client, answer, name)
    h1.finish()
    assert luc("operation", "wait", name).code == 6
    assert (shown(luc, name)["state"], h1.orders) == ("cancelled", 1)
    assert luc("start", WEB).code == 0  # it was shut down, and not deleted


def test_the_client_of_a_host_that_leaves_learns_who_cancelled_it(h1: Host, luc: Luc) -> None:
    assert luc("kill", "shop", "--yes").code == 0
    _, answer, name = h1.begin(requests.Depart())
    assert "cancelled" in luc("operation", "cancel", name).out
    with pytest.raises(OperationFailed, match=f"{ME} cancelled it"):
        answer.result(PATIENCE_S)


@pytest.mark.parametrize(("crash", "why"), [(True, "h1 does not answer"), (False, "h1 was stopped")])
def test_no_result_is_guessed_when_the_asked_host_has_gone(
    h1: Host, luc: Luc, monkeypatch: pytest.MonkeyPatch, crash: bool, why: str
) -> None:
    _, answer, name = h1.begin(requests.Pause(WEB), key="once")
    if crash:
        monkeypatch.setattr(journal, "RECORD_WAIT_S", 0.0)
    h1.stop(crash=crash)
    assert isinstance(answer.exception(PATIENCE_S), Unreachable)
    waited = luc("operation", "wait", name)
    assert (waited.code, why in waited.err, "luc events" in waited.err) == (4, True, True)
    h1.start()
    assert shown(luc, name)["state"] == "unknown"
    with pytest.raises(Unreachable, match="unknown"):
        Client().call(requests.Pause(WEB), key="once")
    assert states(luc)[WEB] == "running"


def test_a_request_with_a_key_that_was_seen_starts_nothing_twice(h1: Host, luc: Luc) -> None:
    request = requests.Checkpoint("shop")
    client, answer, name = h1.begin(request, key="nightly-1")
    hang_up(h1, client, answer, name)
    with ThreadPoolExecutor(2) as pool:
        clients = [Client(), Client(h1.socket)]
        again = [pool.submit(each.call, request, key="nightly-1") for each in clients]
        h1.finish()
        first, second = (each.result(PATIENCE_S) for each in again)
    assert first == second == Client().call(request, key="nightly-1")
    assert [each.operation_id for each in clients] == [name, name]
    assert len(Client().call(requests.Checkpoints("shop"))) == 1
    with pytest.raises(InputError, match="another request"):
        Client().call(requests.Kill("shop"), key="nightly-1")
    Client().call(request, key="nightly-2")
    assert len(Client().call(requests.Checkpoints("shop"))) == 2


def test_only_a_key_needs_the_registry_and_the_record_follows_later(
    h1: Host, luc: Luc, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "RECORD_WAIT_S", 0.0)
    h1.has_registry, client = False, Client(h1.socket)
    with pytest.raises(Unreachable, match="nothing was started"):
        client.call(requests.Kill(WEB), key="once")
    assert client.call(requests.Pause(WEB))[0].ok
    assert luc("operation", "show", client.operation_id, "--socket", h1.socket).code == 0
    assert luc("operation", "show", client.operation_id).code == 2
    monkeypatch.setattr(journal, "RECORD_WAIT_S", PATIENCE_S)
    h1.stop(crash=False)
    assert shown(luc, client.operation_id)["state"] == "done"


@pytest.mark.parametrize("again_at", ["h1", "h2"])
def test_a_key_is_free_again_if_its_record_was_written_and_nothing_was_started(
    h1: Host, monkeypatch: pytest.MonkeyPatch, again_at: str
) -> None:
    monkeypatch.setattr(journal, "RETRY_S", PATIENCE_S if again_at == "h1" else 0.0)
    h1.loses_answer = True
    with pytest.raises(Unreachable, match="nothing was started"):
        Client(h1.socket).call(requests.Pause(WEB), key="once")
    h1.latest()  # the agent has turned to the record before it answers another
    assert Client(h1.hosts[again_at].socket).call(requests.Pause(WEB), key="once")[0].ok


def test_a_wait_without_patience_tells_of_an_operation_that_has_ended(
    h1: Host, luc: Luc, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask(*question: Any) -> Any:
        await asyncio.sleep(0)  # a real registry does not answer in the same turn of the loop
        return await Host.ask(h1.hosts["h2"], *question)

    monkeypatch.setattr(h1.hosts["h2"], "ask", ask)
    assert luc("operation", "wait", h1.latest().id, "--timeout", "0").code == 0


def test_a_file_runs_whose_name_is_not_utf_8(h1: Host, luc: Luc, tmp_path: Path) -> None:
    file = tmp_path / os.fsdecode(b"caf\xe9.luc")
    file.write_text(SHOP.replace("shop", "cafe"))
    assert luc("run", file).code == 0


def test_a_failure_is_kept_and_reads_leave_no_record(h1: Host, luc: Luc) -> None:
    failed = luc("pause", "nothing")
    luc("ps")
    rows = Client().call(requests.Operations())
    assert [(row.op, row.subject, row.state) for row in rows[1:]] == [("pause", "nothing", "failed")]
    assert luc("operation", "wait", rows[1].id) == failed
    assert luc("operation", "show", rows[1].id[:4]).code == 2
    assert "--limit cannot be -1" in luc("operation", "ls", "--limit", "-1").err
    assert len(luc("operation", "ls", "--limit", "1").out.splitlines()) == 2


def test_the_list_has_one_line_of_an_error_and_names_the_rules(h1: Host, luc: Luc, tmp_path: Path) -> None:
    file = tmp_path / "blog.luc"
    file.write_text(SHOP.replace("shop", "blog") + '[constraints]\nplasma = "fence($me, $site.paris);"\n')
    assert "no host is at that site" in luc("run", file).err
    line = luc("operation", "ls").out.splitlines()[-1]
    assert "undefined variable $site.paris" in line
    assert "^" not in line
    assert requests.ApplyRules(RulesChange(host="h2", add=("gpu",)), 0, Plan()).subject == "h2"


def test_old_records_go_but_not_of_keys_or_of_what_runs(h1: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(journal, "KEPT_MAX", 2)
    monkeypatch.setattr(journal, "PRUNE_EVERY", 1)
    Client().call(requests.Checkpoint(WEB), key="once")
    h1.begin(requests.Pause(WEB))
    for _ in range(5):
        Client().call(requests.Undrain("h2"))
    ops = [row.op for row in Client().call(requests.Operations())]
    assert ops == ["checkpoint", "pause", "undrain", "undrain"]


def test_a_new_operation_with_its_command_is_a_request_and_a_handler(
    h1: Host, luc: Luc, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(requests.REQUESTS, "greet", Greet)
    monkeypatch.setitem(TABLE, Greet, Entry(greet, Permission.LOOK, recorded=False, interruptible=False))
    assert luc("greet", "ada", "--times", "2").out == "h2 greets ada\n" * 2
    assert "greet" in luc("--help").out
    assert "Greet somebody." in luc("greet", "--help").out
    assert "How often." in luc("greet", "--help").out


class Greet(requests.Request[list[str]], frozen=True):
    """Greet somebody.

    `times`: how often.
    """

    command: ClassVar = Command("greet", example="ada")
    name: str
    times: int = 1


async def greet(context: Context, request: Greet) -> list[str]:
    return [f"{context.agent.node} greets {request.name}"] * request.times
