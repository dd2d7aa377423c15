"""What a browser gets: the web UI's files, and answers only for pages of this cluster."""

from __future__ import annotations

import asyncio
import gzip
import json
import subprocess
from pathlib import Path

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from lucos.agent.web import logins
from lucos.api import requests
from lucos.control.roster import Named
from lucos.lab.processes import PATIENCE_S
from lucos.web import app
from support.web_luc import WebLuc


@pytest.fixture(autouse=True)
def second_host(luc: WebLuc, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logins, "ADDRESSES_AGE_S", 0.0)
    luc._in_loop(luc.roster.claim("h2", Named("key", "127.0.0.2")))
    luc._in_loop(luc.web._logins._addresses.fresh())


def test_the_files_of_the_page(luc: WebLuc, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder := tmp_path / "static").mkdir()
    for path in (folder / "index.html", folder / "main.js", tmp_path / "beside"):
        path.write_text(path.name)
    monkeypatch.setattr(app, "FOLDER", folder)
    hosts = "".join(f" {scheme}://127.0.0.{n}:{luc.port}" for n in (1, 2) for scheme in ("https", "wss"))
    with luc.server_in_thread():
        page = luc.http("", "/?code=1")
        assert page.body == b"index.html"
        again = luc.http("", "/", If_None_Match=page.headers["ETag"])
        assert again.status == 304
        policy = again.headers["Content-Security-Policy"].split("; ")
        assert {"script-src 'self'", f"connect-src 'self'{hosts}"} < {*policy}
        script = luc.http("", "/static/main.js", Accept_Encoding="gzip, br")
        assert (gzip.decompress(script.body), script.headers.get_content_type()) == (
            b"main.js",
            "text/javascript",
        )
        for name in ("../beside", "%2e%2e/beside", str(tmp_path / "beside"), "", "a%00", "a" * 300):
            assert luc.http("", f"/static/{name}").status == 404


def test_only_pages_of_the_cluster_may_use_it(luc: WebLuc, look: str) -> None:
    async def who(origin: str) -> str:
        """The threaded client reads and writes one TLS socket at once, which OpenSSL does not allow."""
        url, offered = f"wss{luc.url[5:]}/v1/socket", ["luc", f"bearer.{look}"]
        async with connect(
            url, ssl=luc.tls, origin=origin, subprotocols=offered, proxy=None, open_timeout=PATIENCE_S
        ) as line:
            assert line.subprotocol == "luc"
            await line.send('{"op": "whoami"}\n')
            return json.loads(await asyncio.wait_for(line.recv(), PATIENCE_S))["result"]["token"]

    urls = [host["url"] for host in luc.http(look, "/v1/webhosts").body["result"]]
    assert urls == [luc.url, f"https://127.0.0.2:{luc.port}"]
    for origin in (*urls, f"https://h2:{luc.port}"):
        for method, status in (("OPTIONS", 204), ("GET", 401)):
            answer = luc.http("", "/v1/ps", method=method, Origin=origin)
            assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (status, origin)
        assert asyncio.run(who(origin)) == "looker"
    for origin in ("null", "https://127.0.0.2:1", f"http://127.0.0.2:{luc.port}", f"{luc.url}.example.org"):
        answer = luc.http(look, "/v1/ps", Origin=origin)
        assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (403, None)
        with pytest.raises(InvalidStatus, match="403"):
            asyncio.run(who(origin))


def test_hosts_have_the_names_of_your_certificate(luc: WebLuc, look: str, tmp_path: Path) -> None:
    words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out pem"
    names = "subjectAltName=DNS:*.luc.test,DNS:cloud.test,IP:127.0.0.1"
    subprocess.run(
        [*words.split(), "-subj", "/CN=a", "-addext", names], cwd=tmp_path, check=True, capture_output=True
    )
    luc.tls.load_verify_locations(tmp_path / "pem")
    try:
        enable = requests.EnableWeb(luc.port, False, str(tmp_path / "pem"), str(tmp_path / "key"))
        assert luc.root.call(enable, answer_timeout_s=None).hosts[0].url == f"https://h1.luc.test:{luc.port}"
        assert luc.root.call(requests.WebHosts())[1].url == f"https://h2.luc.test:{luc.port}"
        for name, status in {"h2.luc.test": 200, "cloud.test": 200, "www.luc.test": 403}.items():
            assert luc.http(look, "/v1/ping", Origin=f"https://{name}:{luc.port}").status == status
    finally:
        luc.enable()
