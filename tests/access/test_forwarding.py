"""A host of paris forwards requests to lyon."""

import dataclasses
import io
import json
import os
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPSConnection

import pytest

from lucos.access import audit
from lucos.access.forwarding import origin, protocol
from lucos.access.owners.meter import sample
from lucos.agent.catalog import TABLE
from lucos.agent.web import gate
from lucos.api import requests
from lucos.api.protocol import op_at
from lucos.api.web import Role
from lucos.cli.commands.hosts.logins import set_password
from lucos.cli.guest_files import file_name
from lucos.cli.main import main
from lucos.cli.options import Format
from lucos.cli.output.render import show
from lucos.cli.site_choice import with_site
from lucos.common.errors import OperationFailed, Refused, Unreachable
from lucos.common.jsonlines import OPENED
from lucos.lab.processes import PATIENCE_S
from support.cells.served import served_cells
from support.web.owners import add_image


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with served_cells(tmp_path_factory.mktemp("cells")) as served:
        for site in (served.paris, served.lyon):
            site.call(requests.Launch("mini", "shop", memory_mib=64), answer_timeout_s=None)
        yield served


@pytest.fixture(autouse=True)
def luc(cluster, monkeypatch, capfd):
    """Runs a command as root in paris, who is logged in."""
    monkeypatch.setenv("LUC_SOCKET", cluster.paris.path)
    monkeypatch.setattr("lucos.agent.operations.access.other_sites.ANSWER_S", PATIENCE_S)
    monkeypatch.setattr("lucos.sites.exchange.FRESH_AGE_S", 0.0)
    cluster.paris.call(requests.SiteLogin(cluster.token))

    def run(line, code=0, stdin=""):
        monkeypatch.setattr("sys.stdin", io.StringIO(stdin))
        with pytest.raises(SystemExit) as end:
            main(line.split())
        out, err = capfd.readouterr()
        assert end.value.code == code, out + err
        return json.loads(out) if "json" in line else out + err

    return run


def handle(monkeypatch, kind, handler):
    monkeypatch.setitem(TABLE, kind, dataclasses.replace(TABLE[kind], handler=handler))


def test_root_logs_in_and_pauses_only_the_ve_of_lyon(cluster, luc):
    luc("site logout")
    assert "luc site login" in luc("pause lyon/shop", 5)
    assert "lyon/h1" in luc("host ls")
    luc("site login", stdin=cluster.token)
    luc("pause lyon/shop")
    states = {row["ve"]: row["state"] for row in luc("ps --format json")}
    assert (states["shop"], states["lyon/shop"]) == ("running", "paused")
    assert "lyon" not in luc("ps --local") + luc("--site paris ps")
    luc("--site Lyon resume shop")
    row = audit.read(cluster.net["lyon"].socket.parent, requests.Audit())[-1]
    assert (row.caller, row.op, row.result) == ("token:sites-admin", "resume", "done")
    assert row.address.startswith("paris/")


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("pause nice/shop", 2, "no site 'nice'"),
        ("--site= pause shop", 2, "not the name of a site"),
        ("--site paris pause lyon/shop", 2, "two sites"),
        ("--site lyon site logout", 2, "cannot be sent"),
        ("--site lyon host set-site orly", 2, "on a host of that site"),
        ("--site lyon host stop-agent --yes", 5, "only on a host"),
        ("--site nice user add bob", 2, "no site 'nice'"),
        ("ve show lyon/blog", 2, "luc --site lyon ve ls"),
        ("pause lyon/blog", 2, "at the site lyon: no VM or VE is called blog"),
        ("ps lyon", 2, "luc --site lyon ps"),
        ("ps --site lyon", 2, "luc --site SITE ps"),
        ("rm lyon/shop", 2, "at the site lyon"),
    ],
)
def test_refusals(luc, line, code, text):
    assert text in luc(line, code)


def test_advice_after_success_names_the_site(luc, monkeypatch):
    luc("launch mini lyon/old --memory 64m")
    assert "luc --site lyon checkpoint restore old" in luc("checkpoint create lyon/old")
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    assert "luc --site lyon trash restore ve old" in luc("rm lyon/old --yes")


def test_the_text_of_users_gets_no_site(monkeypatch, capfd):
    monkeypatch.setattr("lucos.api.client.Client.default_site", "lyon")
    for text in ("luc has no quota", "files/luc run", "jean-luc stop", "no file 'my luc backup'"):
        assert with_site(f"{text}; the VM's host: luc ps") == f"{text}; the VM's host: luc --site lyon ps"
    show(None, Format.TABLE, lambda: ["// before luc run shop"])
    out, err = capfd.readouterr()
    assert out == "// before luc run shop\n"
    assert "luc --site lyon" in err


def test_listings_start_no_loss_analysis(luc, monkeypatch):
    monkeypatch.delattr("lucos.sites.exchange.site_rows")
    assert [row["age_s"] for row in luc("ps --format json") if row["ve"] == "lyon/shop"] == [0]


def test_usage_covers_a_site_without_https_and_a_bill_is_never_partial(cluster, luc):
    for agent in cluster.net.values():
        cluster.run(sample(agent, int(time.time())))
        assert agent.site_controllers["metering"].enabled
    assert {row["ve"] for row in luc("usage --format json")} >= {"shop", "lyon/shop"}
    assert "lyon/" not in luc("--site paris usage") + luc("--site lyon usage")
    with cluster.lyon_cut():
        assert "the hours of lyon are missing" in luc("usage")
        assert '"shop"' not in luc("usage --csv", 4)
        assert '"shop"' in luc("usage --csv --local")


def test_an_agent_without_forwarding_sees_an_unknown_operation():
    assert op_at("lyon", "stop") not in requests.REQUESTS


def test_a_name_from_another_site_is_no_path():
    with pytest.raises(OperationFailed):
        file_name("../shop.web1")


@pytest.mark.parametrize("field", range(5))
def test_a_signature_covers_sites_nonce_client_and_request(cluster, monkeypatch, field):
    signed_bytes = protocol.signed_bytes

    def once(*values):
        monkeypatch.setattr(protocol, "signed_bytes", signed_bytes)
        return signed_bytes(*values[:field], "other", *values[field + 1 :])

    monkeypatch.setattr(protocol, "signed_bytes", once)
    with pytest.raises(Refused, match="lyon refuses the login"):
        cluster.forwarded.call(requests.WhoAmI())


def test_a_request_must_match_its_signed_digest(cluster, monkeypatch):
    other = origin.sha256(b"other")
    monkeypatch.setattr(origin, "sha256", lambda _: other)
    with pytest.raises(Refused, match="another request"):
        cluster.forwarded.call(requests.WhoAmI())


def test_a_stream_half_closes_and_ends_with_its_token(cluster, monkeypatch):
    async def echo(context, _request):
        await context.stream.write(OPENED)
        while data := await context.stream.read():
            await context.stream.write(data)
        await context.stream.write(b"bye")

    handle(monkeypatch, requests.Console, echo)
    monkeypatch.setattr(gate, "RECHECK_S", 0.1)
    secret = cluster.paris.call(requests.CreateToken("console", Role.GOVERN)).secret
    cluster.paris.call(requests.SiteLogin(secret))
    data = os.urandom(2**21)
    with (
        cluster.forwarded.console("shop")[0] as line,
        line.makefile("rb") as echoed,
        ThreadPoolExecutor() as pool,
    ):
        line.settimeout(PATIENCE_S)
        reading = pool.submit(echoed.read)
        line.sendall(data)
        line.shutdown(socket.SHUT_WR)
        assert reading.result() == data + b"bye"
    with cluster.forwarded.console("shop")[0] as line:
        line.settimeout(PATIENCE_S)
        cluster.paris.call(requests.RemoveToken("console"))
        assert line.recv(100) == b""


def test_a_cut_ends_events_and_leaves_the_last_known_state(cluster, luc, monkeypatch):
    async def follow(context, _request):
        try:
            await context.warn("shop", "first")
            await cluster._loop.create_future()
        finally:
            ended.set()

    handle(monkeypatch, requests.Events, follow)
    begun, ended = threading.Event(), threading.Event()
    cluster.run(cluster.net.exchange())
    with ThreadPoolExecutor() as pool:
        following = pool.submit(cluster.forwarded.call, requests.Events(), on_event=lambda _: begun.set())
        assert begun.wait(PATIENCE_S)
        with cluster.lyon_cut():
            with pytest.raises(Unreachable, match="lyon is unreachable"):
                following.result()
            assert ended.wait(PATIENCE_S)
            assert "lyon is unreachable" in luc("pause lyon/shop", 4)
            for text in (luc("ps"), luc("host ls"), luc("ve ls")):
                assert all(part in text for part in ("lyon/", "LAST SEEN", "lyon does not answer"))
    assert "LAST SEEN" not in luc("ps")


@pytest.mark.slow
def test_https_callers_keep_their_roles_and_own_ves(cluster, luc):
    url, password = cluster.serve_https(), "seven green bottles"
    tls = ssl.create_default_context(cafile=cluster.net["paris"].config.security.ca)

    def http(token, path, **body):
        with closing(HTTPSConnection(url.removeprefix("https://"), context=tls)) as server:
            headers = {"Authorization": f"Bearer {token}", "Prefer": "wait=60"}
            server.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
            with server.getresponse() as answer:
                return json.load(answer).get("result", answer.status)

    luc("user add anna --role operator")
    luc("quota set anna")
    set_password(cluster.paris, "anna", password)
    anna = http("", "/auth/login", user="anna", password=password)["secret"]
    viewer = cluster.paris.call(requests.CreateToken("viewer")).secret
    add_image(cluster.net["lyon"].config, "mini", tags=["shared"])
    assert http(anna, "/sites/lyon/v1/launch", image="mini", name="wiki", memory_mib=64)["owner"] == "anna"
    assert [row["ve"] for row in http(anna, "/v1/sitevms")] == ["lyon/wiki"]
    assert [row["name"] for row in http(anna, "/v1/siteves")] == ["lyon/wiki"]
    assert [row["ve"] for row in http(anna, "/v1/ps?ve=wiki")] == ["wiki"]
    assert "SITE/debian" in luc("image show lyon/debian", 2)
    cluster.run(sample(cluster.net["lyon"], int(time.time()) + 60))
    assert [row["ve"] for row in http(anna, "/v1/usage")] == ["lyon/wiki"]
    assert [row["ve"] for row in http(viewer, "/sites/lyon/v1/ps")] == ["shop", "wiki"]
    assert http(anna, "/sites/lyon/v1/pause", target="shop") == 404
    assert http(viewer, "/sites/lyon/v1/pause", target="shop") == http(anna, "/v1/sitenodes") == 403
    luc("site login --user anna", 5, stdin="another password")
    luc("site login --user anna", stdin=password)
    assert [row["ve"] for row in luc("--site lyon ps --format json")] == ["wiki"]

    luc("site login", stdin=cluster.token)
    cluster.paris.call(requests.RemoveUser("anna"))
    luc("user add anna --role operator")
    luc("quota set anna")
    namesake = cluster.paris.call(requests.CreateToken("namesake", user="anna")).secret
    assert http(namesake, "/v1/sitevms") == http(namesake, "/v1/siteves") == []


@pytest.mark.slow
def test_an_image_travels_to_lyon_and_back(luc, tmp_path):
    (tmp_path / "in.raw").write_bytes(data := os.urandom(2**22))
    luc(f"--site lyon image import {tmp_path}/in.raw --name noise")
    luc(f"--site lyon image export noise {tmp_path}/out.raw")
    assert (tmp_path / "out.raw").read_bytes() == data
