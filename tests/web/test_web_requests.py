"""Long work, pages, If-Match and events, as a program sees them."""

from __future__ import annotations

import asyncio
import dataclasses
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from lucos.actors import address
from lucos.agent.catalog import TABLE
from lucos.agent.operations.access import events
from lucos.api import requests
from lucos.control.context import Context
from lucos.control.event_log import EVENTS
from lucos.lab.processes import PATIENCE_S
from lucos.model import Event
from support.web_luc import WebLuc

WAIT = {"Prefer": "wait=60"}


def file_of(name: str, *vms: str) -> dict[str, str]:
    head = f'[ve]\nname = "{name}"\nimage = "mini"\ntags = ["{name}"]\n'
    return {"text": head + "".join(f'[[vm]]\nname = "{vm}"\n' for vm in vms)}


def test_long_work_answers_with_an_operation_that_goes_on(
    luc: WebLuc, govern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    go, begun = asyncio.Event(), []

    async def handler(_context: Context, request: requests.Stop) -> list[Any]:
        begun.append(request.target)
        await go.wait()
        return []

    monkeypatch.setitem(TABLE, requests.Stop, dataclasses.replace(TABLE[requests.Stop], handler=handler))
    plain = luc.http(govern, "/v1/stop", {"target": "a"}, Prefer="wait=0")
    first, again = (
        luc.http(govern, "/v1/stop", {"target": "b"}, Prefer="wait=0", Idempotency_Key="k") for _ in range(2)
    )
    assert (plain.status, first.status, first.body) == (202, 202, again.body)
    assert luc.http(govern, plain.headers["Location"]).body["result"]["state"] == "running"
    luc._loop.call_soon_threadsafe(go.set)
    for answer in (plain, first):
        ended = luc.http(govern, f"/v1/waitoperation?id={answer.body['operation']}").body["result"]
        assert (ended["state"], ended["caller"]) == ("done", "token:governor")
    assert begun == ["a", "b"]


def test_pages_skip_no_row_when_an_earlier_one_goes(luc: WebLuc, look: str, govern: str) -> None:
    assert luc.http(govern, "/v1/run", {"file": file_of("paged", *"abcde")}, **WAIT).status == 200
    path = "/v1/ps?filter=tags=paged&filter=state=Running&filter=cpu=1&page_size=2"
    page = luc.http(look, path).body
    seen = [row["id"] for row in page["result"]]
    luc.http(govern, "/v1/kill", {"target": "paged.a"}, **WAIT)
    while page["next_page_token"]:
        page = luc.http(look, f"{path}&page_token={page['next_page_token']}").body
        seen += [row["id"] for row in page["result"]]
    assert seen == [f"paged.{vm}" for vm in "abcde"]
    assert luc.http(look, "/v1/ps?filter=state=sleeping").body["result"] == []


def test_an_edit_of_a_ve_that_has_changed_is_refused(luc: WebLuc, govern: str) -> None:
    def apply(tag: str, *vms: str) -> int:
        file = file_of("edited", *vms)
        plan = luc.http(govern, "/v1/plan", {"file": file}).body["result"]["plan"]
        return luc.http(govern, "/v1/apply", {"file": file, "plan": plan}, If_Match=tag, **WAIT).status

    assert apply('"none"', "a") == 200
    tag = luc.http(govern, "/v1/info?name=edited").headers["ETag"]
    assert apply(tag, "a", "b") == 200
    assert apply(tag, "a", "c") == 412
    assert [row.id for row in luc.root.call(requests.Ps("edited"))] == ["edited.a", "edited.b"]
    assert luc.http(govern, "/v1/kill", {"target": "edited"}, If_Match=tag).status == 400


def test_an_edit_of_rules_that_have_changed_is_refused(luc: WebLuc, govern: str) -> None:
    tag = luc.http(govern, "/v1/showrules").headers["ETag"]
    for text, status in (("$a = {@h1};", 200), ("$a = {@h2};", 412)):
        change = {"text": text}
        planned = luc.http(govern, "/v1/planrules", {"change": change}).body
        body = {"change": change, "plan": planned["result"]["plan"]}
        assert luc.http(govern, "/v1/applyrules", body, If_Match=tag, **WAIT).status == status


@pytest.mark.parametrize(
    ("path", "body", "status", "words"),
    [
        ("/v1/ps?vee=shop", None, 400, "no parameter 'vee'"),
        ("/v1/ps?ve=a&ve=b", None, 400, "2 times"),
        ("/v1/ps?stopped=perhaps", None, 400, "stopped"),
        ("/v1/ps?filter=colour=red", None, 422, "not a filter"),
        ("/v1/ps?page_token=WzFd0", None, 422, "no page token"),
        ("/v1/readevents?since_s=nan", None, 400, "finite"),
        ("/v1/audit?until_s=null", None, 400, "cannot be null"),
        ("/v1/readevents?cursor=x", None, 422, "not a cursor"),
        ("/v1/info?name=nothing", None, 404, "nothing"),
        ("/v1/kill", None, 405, "GET"),
        ("/v1/kill?target=shop", {}, 400, "no parameter"),
        ("/v1/kill", b"{", 400, "truncated"),
        ("/v1/kill", b'{"target": "\xff"}', 400, "kill"),
        ("/v1/kill", {"targets": "shop"}, 400, "unknown field"),
        ("/v1/cdrom", {"vm": "nothing", "drive": 1.0}, 404, "nothing"),
        ("/v1/cdrom", {"vm": "nothing", "drive": 1.5}, 400, "drive"),
        ("/v1/launch", b'{"timeout_s": 1e999}', 400, "too large a number"),
        ("/v1/enableweb", {"certificate": "/no/such.pem", "key": "/no/such.key"}, 422, "no file"),
    ],
)
def test_a_wrong_request_is_told_why(
    luc: WebLuc, govern: str, path: str, body: Any, status: int, words: str
) -> None:
    answer = luc.http(govern, path, body, **WAIT)
    assert answer.status == status
    assert words in answer.body["error"]["message"]


class Reader:
    def __init__(self, luc: WebLuc, token: str) -> None:
        self.luc, self.token, self.now_s = luc, token, time.time()
        for log in luc.logs.values():
            log._events.clear()
        self.cursor = luc.http(token, "/v1/readevents").body["result"]["cursor"]

    def happen(self, host: str, *offsets_s: float) -> None:
        async def record() -> None:
            for offset_s in offsets_s:
                self.luc.logs[host].record(Event(self.now_s + offset_s, host, "vm.boot", f"{offset_s:g}", ""))

        self.luc._in_loop(record())

    def read(self, wait_s: int = 0) -> tuple[list[float], list[str], list[str]]:
        page = self.luc.http(self.token, f"/v1/readevents?cursor={self.cursor}&wait_s={wait_s}").body[
            "result"
        ]
        self.cursor = page["cursor"]
        return [float(event["subject"]) for event in page["events"]], page["missed"], page["silent"]


def test_events_resume_whatever_the_clocks_say(luc: WebLuc, look: str) -> None:
    reader = Reader(luc, look)
    reader.happen("h1", 1, 2)
    assert reader.read() == ([1, 2], [], [])
    reader.happen("h2", -100)
    reader.happen("h1", 3)
    assert reader.read() == ([-100, 3], [], [])
    assert reader.read() == ([], [], [])
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(reader.read, 60)
        reader.happen("h1", 4)
        assert waiting.result(PATIENCE_S) == ([4], [], [])


def test_events_of_a_silent_host_come_later(luc: WebLuc, look: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "PAGE_MAX", 2)
    reader = Reader(luc, look)
    reader.happen("h2", -9000, -8000, -7000)
    reader.happen("h1", -5000, 0)
    with monkeypatch.context() as cut:
        cut.delitem(luc.ports, address("h2", EVENTS))
        assert reader.read() == ([-5000, 0], [], ["h2"])
    assert [reader.read() for _ in range(3)] == [([-9000, -8000], [], []), ([-7000], [], []), ([], [], [])]


def test_a_reader_learns_that_it_has_missed_events(
    luc: WebLuc, look: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "BACKLOG_MAX", 3)
    reader = Reader(luc, look)
    reader.happen("h2", 1, 2, 3, 4, 5)
    assert reader.read() == ([3, 4, 5], ["h2"], [])
    reader.happen("h2", 6, 7)
    assert reader.read() == ([6, 7], [], [])
