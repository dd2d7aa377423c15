"""Alerts reach real HTTP and SMTP servers, and no failure repeats a secret."""

import asyncio
import socket
import threading
from contextlib import suppress

import pytest
from msgspec.structs import replace

from lucos.api.alerts import AlertRow, Mail
from lucos.common.errors import InputError
from lucos.monitoring.alerts.courier import Courier
from lucos.monitoring.alerts.delivery import deliver
from lucos.monitoring.alerts.messages import Deliver
from lucos.monitoring.alerts.receivers import Receiver
from lucos.monitoring.alerts.rules import TEXT_MAX
from lucos.monitoring.alerts.webhooks import batch_size
from support.monitoring.receivers import PASSWORD, USER, certified, mail_server, webhook

LIMIT_S = 60.0
LOST = AlertRow("host-lost/h2@60", "firing", "host-lost", "h2", "h2 does not answer", "bring it back", 60.0)
ODD_TEXT = "Müller's <!channel> ``` =?utf-8?q?a=0D=0ABcc:_x?=\r\nBcc: x@example.org\n.\n\x1b[2J"
ODD = AlertRow("disk/h1@60", "over", "disk", "h1", ODD_TEXT, "", 60.0, 660.0)


def post(url, *rows, ca=""):
    return deliver(Receiver("chat", url, ca=ca), "h1", rows, LIMIT_S)


def mail(box, *rows, to=("ops@example.org",), tls="starttls", password=PASSWORD, ca=""):
    way = Mail(to, "127.0.0.1", box.port, tls, USER if password else "")
    return deliver(Receiver("ops", password, way, ca), "h1", rows, LIMIT_S)


def test_a_webhook_gets_json_whose_text_calls_nobody():
    with webhook() as hook:
        assert not post(hook.url.replace("//", "//ada:p%40ss@") + "/hooks/T0KEN?room=1", LOST, ODD)
    path, headers, content = hook.got.get_nowait()
    assert (path, headers["Authorization"]) == ("/hooks/T0KEN?room=1", "Basic YWRhOnBAc3M=")
    assert f"http://{headers['Host']}" == hook.url
    assert [(it["state"], it["text"]) for it in content["alerts"]] == [
        ("firing", LOST.text),
        ("over", ODD_TEXT),
    ]
    assert "ALERT: h2 does not answer\n  since 1970-01-01 00:01 UTC\n  next: bring it back" in content["text"]
    assert content["text"].count("`") == 6
    assert not {*"<\r\x1b"} & {*content["text"]}


MARKUP = replace(LOST, text="@everyone <at>ada</at> [a](http://b) ``` {{{DATE(2026-01-01T00:00:00Z)}}")
LONGEST = replace(LOST, **dict.fromkeys(("id", "subject", "text", "fix"), "🔥" * TEXT_MAX))


def post_in_batches(path):
    rows = [MARKUP, LONGEST, *[LOST] * 48]
    with webhook() as hook:
        while size := batch_size(Receiver("chat", hook.url + path), rows):
            assert not post(hook.url + path, *rows[:size])
            del rows[:size]
    return list(hook.got.queue)


def test_discord_gets_all_alerts_within_its_limit_and_without_mentions():
    path, texts = "/api/webhooks/123456789012345678/T0-KEN?thread_id=7", []
    for target, _, content in post_in_batches(path):
        assert (target, content["allowed_mentions"]) == (f"{path}&wait=true", {"parse": []})
        assert len(content["content"].encode("utf-16-le")) <= 2 * 2000
        assert content["content"].count("`") == 6
        texts.append(content["content"])
    assert "".join(texts).count("ALERT: ") == 50


@pytest.mark.parametrize("prefix", ["", "/powerautomate/automations/direct"])
def test_teams_gets_all_alerts_in_adaptive_cards_of_plain_text(prefix):
    path, runs = f"{prefix}/workflows/3f5/triggers/manual/paths/invoke?sp=%2Frun&sig=T0KEN", []
    for target, headers, content in post_in_batches(path):
        (card,) = content["attachments"]
        assert (target, content["type"], card["content"]["type"]) == (path, "message", "AdaptiveCard")
        assert card["contentType"] == "application/vnd.microsoft.card.adaptive"
        assert int(headers["Content-Length"]) < 28_000
        assert content["alerts"]
        runs += [run for block in card["content"]["body"] for run in block["inlines"]]
    assert {run["type"] for run in runs} == {"TextRun"}
    assert sum(run["text"].startswith("ALERT: ") for run in runs) == 50
    assert not any(markup in runs[0]["text"] for markup in ("<at>", "{{"))


@pytest.mark.parametrize("status", [302, 404, 500])
def test_only_success_counts_and_no_redirection_is_followed(status):
    with webhook() as hook:
        hook.status = status
        error = post(f"{hook.url}/T0KEN", LOST)
    assert f"it answers {status}" in error
    assert "T0KEN" not in error
    assert hook.got.qsize() == 1


def test_https_needs_a_trusted_certificate(tmp_path):
    tls, ca = certified(tmp_path)
    with webhook(tls) as hook:
        assert "not trusted" in post(hook.url, LOST)
        assert hook.got.empty()
        assert not post(hook.url, LOST, ca=ca)
        assert "not trusted" in post(hook.url.replace("127.0.0.1", "localhost"), LOST, ca=ca)
    assert "Connection refused" in post(hook.url, LOST, ca=ca)


def test_a_server_that_drips_is_cut_off_and_the_courier_says_so():
    ended = threading.Event()

    def drip():
        with suppress(OSError), listener.accept()[0] as line:
            while not ended.wait(0.02):
                line.send(b"H")

    async def ask():
        answers = asyncio.Queue()
        courier = Courier("h1", lambda _to, message: answers.put_nowait(message), limit_s=0.3)
        courier.receive(Deliver(7, Receiver("chat", f"http://127.0.0.1:{listener.getsockname()[1]}")), "test")
        return await asyncio.wait_for(answers.get(), LIMIT_S)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(LIMIT_S)
        thread = threading.Thread(target=drip)
        thread.start()
        try:
            assert "no answer within 0.3 s" in asyncio.run(ask()).error
        finally:
            ended.set()
            thread.join()


@pytest.mark.parametrize("way", ["starttls", "implicit"])
def test_mail_is_encrypted_and_odd_text_adds_no_header(tmp_path, way):
    tls, ca = certified(tmp_path)
    with mail_server(tls, implicit=way == "implicit") as box:
        assert "not trusted" in mail(box, LOST, tls=way)
        assert "refuses the user or the password (535)" in mail(box, LOST, tls=way, ca=ca, password="wrong")
        assert not mail(box, ODD, LOST, tls=way, ca=ca)
    to, letter = box.got.get_nowait()
    assert box.got.empty()
    assert to == ["ops@example.org"]
    assert "Bcc" not in letter
    assert letter["Subject"].startswith("[LUC] OVER: Müller's <!channel>")
    assert letter["Subject"].endswith("(and 1 more)")
    assert letter["Subject"].isprintable()
    assert "lasted 10 min" in letter.get_content()
    assert "ALERT: h2 does not answer" in letter.get_content()


def test_mail_goes_in_the_clear_only_if_asked_and_a_test_needs_every_address():
    to = ("ops@example.org", "nobody@example.org")
    with mail_server() as box:
        assert "offers no STARTTLS" in mail(box, LOST)
        assert box.got.empty()
        assert not mail(box, LOST, to=to, tls="none", password="")
        assert "refuses nobody@example.org: 550 no such user" in mail(box, to=to, tls="none", password="")
        assert "not HTTP" in post(f"http://127.0.0.1:{box.port}/T0KEN")


@pytest.mark.parametrize(
    ("secret", "way"),
    [
        ("chat.example.org/T0KEN", None),
        ("ftp://chat.example.org/T0KEN", None),
        ("https://chat.example.org:T0KEN/", None),
        ("https://[T0KEN/", None),
        ("https://chat.example.org/T0KEN\r\nX: y", None),
        ("T0KEN", Mail(("a@example.org",), "smtp.example.org", tls="none", user="a")),
        ("T0KENä", Mail(("a@example.org",), "smtp.example.org", user="a")),
        ("T0KEN", Mail(("a@example.org",), "smtp.example.org")),
        ("", Mail(("a@example.org\nBcc: b@example.org",), "smtp.example.org")),
        ("", Mail(("a@example.org",), "smtp://example.org")),
        ("", Mail((), "smtp.example.org")),
    ],
)
def test_a_wrong_receiver_is_refused_without_its_secret(secret, way):
    receiver = Receiver("ops", secret, way)
    with pytest.raises(InputError) as refusal:
        receiver.check()
    assert "T0KEN" not in repr((refusal.value.message, refusal.value.hint, Deliver(1, receiver)))
