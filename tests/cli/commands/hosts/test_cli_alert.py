"""luc alert, with the real operations and real receivers."""

import io

import pytest

from lucos.monitoring.alerts.alerter import Alerter
from lucos.monitoring.alerts.delivery import deliver
from lucos.monitoring.alerts.messages import ALERTER, COURIER, AlertsSent
from lucos.resources.schedulers.strategies import SchedulerSettings
from support.monitoring.receivers import PASSWORD, USER, certified, mail_server, webhook
from support.simulated_agent import SimulatedAgent


class Delivering(SimulatedAgent):
    async def ask(self, to, question, timeout_s):
        if to == ALERTER:
            return await self.alerter.status(question(0))
        if to != COURIER:
            return await super().ask(to, question, timeout_s)
        return AlertsSent(0, deliver(question(0).receiver, self.node, (), 60.0))


@pytest.fixture
def host(tmp_path, monkeypatch):
    agent = Delivering(tmp_path / "agent.sock", SchedulerSettings(), nodes=1)
    agent.alerter = Alerter(agent)
    agent._loop.call_soon_threadsafe(agent.controllers.start, agent.alerter)
    monkeypatch.setenv("LUC_SOCKET", str(tmp_path / "agent.sock"))
    yield agent
    agent._in_loop(agent.alerter.close())
    agent.close()


def test_a_webhook_is_tried_before_it_is_added_and_its_url_is_never_shown(host, luc, monkeypatch):
    with webhook() as hook:

        def add(*options):
            monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(f"{hook.url}/T0KEN \r\n".encode())))
            return luc("alert", "add", "Chat", "--webhook", *options)

        hook.status = 404
        ran = [add(), luc("alert", "receivers")]
        assert (ran[0].code, ran[1].out) == (6, "none\n")
        assert "404" in ran[0].err
        hook.status = 204
        ran += [add("--skip", "backup"), luc("alert", "test", "CHAT"), luc("alert", "receivers")]
        assert [each.code for each in ran[2:]] == [0, 0, 0]
        assert ran[-1].out.split()[-4:] == ["chat", "webhook", hook.url, "backup"]
    assert [hook.got.get_nowait()[0] for _ in range(3)] == ["/T0KEN"] * 3
    ran += [luc("alert", "receivers", "-o", "json"), luc("operation", "ls", "-o", "json")]
    assert "T0KEN" not in repr((ran, host.recorded))
    assert [luc("alert", "rm", "chat").code for _ in range(2)] == [0, 2]
    assert luc("alert", "ls").out == "none\n"


def test_mail_takes_its_password_from_a_file_as_windows_saves_it(host, luc, tmp_path):
    tls, _ = certified(tmp_path / "ca")
    (tmp_path / "password").write_text(f"{PASSWORD}\r\n", encoding="utf-16")
    with mail_server(tls) as box:
        ran = luc(
            *("alert", "add", "ops", "--mail", "a@example.org, b@example.org", "--from", "luc@example.org"),
            *("--server", f"127.0.0.1:{box.port}", "--user", USER, "--secret-file", tmp_path / "password"),
            *("--ca-file", tmp_path / "ca/ca.pem"),
        )
    assert ran.code == 0, ran.err
    to, letter = box.got.get_nowait()
    assert (to, letter["From"]) == (["a@example.org", "b@example.org"], "LUC OS <luc@example.org>")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("ops", "either --webhook or --mail"),
        ("ops --webhook", "the URL of the webhook is needed"),
        ("ops --webhook --user a", "are for mail"),
        ("ops --mail a@example.org", "needs --server"),
        ("ops --mail a@example.org --server 127.0.0.1:99999", "needs --server"),
        ("ops --mail a --server ::1 --no-test", "not a mail address"),
        ("a/b --webhook", "no name"),
    ],
)
def test_what_is_typed_wrong_is_named(host, luc, words, said):
    ran = luc("alert", "add", *words.split())
    assert (ran.code, said in ran.err) == (2, True), ran.err
