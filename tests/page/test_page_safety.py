"""What users write stays text, what destroys asks first, and a session stays with the cluster's own page."""

from __future__ import annotations

import re
import subprocess
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote

from playwright.sync_api import expect
from visitor import Visitor, button, done, go, more

from lucos.api import requests
from lucos.api.web import Role
from lucos.web.app import FOLDER
from support.web_luc import LOOPBACK, WebLuc

MARKUP = '<img src=x onerror="alert(1)">'
USES = """async ([url, secret]) => [
    await fetch(`${url}/v1/whoami`, {headers: {Authorization: `Bearer ${secret}`}})
        .then((it) => it.ok, () => false),
    await new Promise((tell) => {
        const socket = new WebSocket(`${url.replace("http", "ws")}/v1/socket`, ["luc", `bearer.${secret}`]);
        [socket.onopen, socket.onerror] = [() => tell(true), () => tell(false)];
    }),
]"""


def test_no_code_of_the_page_turns_text_into_markup() -> None:
    own = [path for path in FOLDER.rglob("*.js") if not path.is_relative_to(FOLDER / "vendor")]
    assert own
    sinks = re.compile(r"(inner|outer|insertAdjacent)HTML|document\.write|srcdoc", re.IGNORECASE)
    assert not [path.name for path in own if sinks.search(path.read_text())]


def test_texts_stay_text_in_the_page_and_in_a_shell(simulated: WebLuc, visit: Visitor) -> None:
    page = visit(simulated)
    assert "token" not in page.url
    for view in ("vms", "ves", "hosts"):
        go(page, f"#/{view}/{quote(view + MARKUP)}")
        expect(page.get_by_role("alert")).to_contain_text(view + MARKUP)
        expect(page.locator("img")).to_have_count(0)
    go(page, "#/constructor/%")
    expect(page.get_by_role("heading")).to_have_text("There is no such view")

    words = ["it's", "$(echo no) `echo no`", "*", "~", "a\nb'\\", "\x1b[2J", "é ; #"]
    line = page.evaluate("async (words) => (await import('/static/kit.js')).luc(...words)", words)
    assert line.isprintable()
    said = subprocess.check_output(["bash", "-c", f"luc() {{ printf '%s\\0' \"$@\"; }}; {line}"], text=True)
    assert said.split("\0")[:-1] == words


def test_power_refusal_deletion_and_undo(simulated: WebLuc, visit: Visitor) -> None:
    simulated.root.call(requests.Launch("mini", "wiki"))
    (vm,) = simulated.root.call(requests.Ps())
    page = visit(simulated, f"#/vms/{vm.id}")
    button(page, "Migrate").click()
    page.keyboard.type("nowhere\n")
    expect(page.get_by_role("alert")).to_contain_text("nowhere")
    page.keyboard.press("Escape")

    go(page, "#/ves/wiki")
    expect(page.get_by_role("status")).to_have_text("1 VM")
    for label, state in (
        ("Stop", "stopped"),
        ("Start", "running"),
        ("Reboot", "running"),
        ("Reset", "running"),
        ("Suspend", "sleeping"),
        ("Resume", "running"),
        ("Kill", "stopped"),
    ):
        done(more(page) if label in ("Reset", "Suspend", "Kill") else page, label)
        assert [row.state for row in simulated.root.call(requests.Ps(stopped=True))] == [state], label

    button(more(page), "Delete").click()
    page.keyboard.type("wik\n")
    button(page, "Cancel").click()
    assert done(more(page), "Delete", confirm="wiki") == "luc rm wiki"
    expect(page.get_by_text("No VE yet")).to_be_visible()
    page.get_by_role("link", name="Restore a deleted one").click()
    done(page.get_by_role("table", name="Deleted VMs"), "Restore")
    go(page, "#/ves")
    expect(page.get_by_role("link", name="wiki")).to_be_visible()


def test_another_origin_cannot_use_a_session(simulated: WebLuc, visit: Visitor, tmp_path: Path) -> None:
    simulated.root.call(requests.Launch("mini", "wiki"))
    secret = simulated.token("anna", Role.GOVERN)
    page = visit(simulated, token=secret)
    assert page.evaluate(USES, [simulated.url, secret]) == [True, True]
    assert not visit.faults

    (tmp_path / "index.html").write_text(f'<iframe src="{simulated.url}/"></iframe>')
    with ThreadingHTTPServer((LOOPBACK, 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as site:
        threading.Thread(target=site.serve_forever, args=(0.05,)).start()
        try:
            page.goto(f"http://{LOOPBACK}:{site.server_port}/")
        finally:
            site.shutdown()
    assert page.evaluate(USES, [simulated.url, secret]) == [False, False]
    blindly = {"method": "POST", "mode": "no-cors", "credentials": "include", "body": '{"target": "wiki"}'}
    page.evaluate("(sent) => fetch(...sent).catch(() => {})", [f"{simulated.url}/v1/kill", blindly])
    assert [row.state for row in simulated.root.call(requests.Ps())] == ["running"]
    page.context.close()
    assert any("frame-ancestors" in fault for fault in visit.faults)
    visit.faults.clear()
