"""`luc web`, `luc token` and `luc login`, as an administrator and a user on a laptop type them."""

from __future__ import annotations

import asyncio
import dataclasses
import io
import os
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from lucos.agent.catalog import TABLE
from lucos.agent.web import service
from lucos.api import Client, client, requests
from lucos.api.answers import KeyState
from lucos.api.login import SavedLogin, read_login, save_login
from lucos.api.remote import Untrusted, log_in
from lucos.api.web import Role, UserRow, authority_mark
from lucos.cli.main import main
from lucos.cluster import pki
from lucos.cluster.renewal.key_files import KeyFiles
from lucos.cluster.renewal.renewer import Renewer
from lucos.cluster.renewal.status import key_state
from lucos.common.errors import Unreachable
from lucos.common.jsonlines import OPENED
from lucos.control.context import Context
from lucos.lab.processes import PATIENCE_S, wait_until
from support.web_luc import LOOPBACK, WebLuc

Typed = Callable[..., tuple[int, str]]


@pytest.fixture
def typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Typed:
    """Runs `luc` on a machine without an agent."""
    for name in ("LUC_SOCKET", "LUC_LAB", "LUC_STATE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("LUC_LOGIN", str(tmp_path / "luc" / "login.json"))
    monkeypatch.setattr(client, "DEFAULT_SOCKET", tmp_path / "none.sock")
    monkeypatch.setattr(client, "CONFIGURATION", tmp_path / "none.toml")
    monkeypatch.setattr(client, "LAB_SOCKETS", (tmp_path / "labs", "*/agent.sock"))

    def run(line: str, said: str = "") -> tuple[int, str]:
        monkeypatch.setattr("sys.stdin", io.StringIO(said))
        with pytest.raises(SystemExit) as end:
            main(line.split())
        return end.value.code, "".join(capfd.readouterr())

    return run


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[WebLuc]:
    with closing(WebLuc(tmp_path)) as made:
        yield made


def certificate_of(luc: WebLuc) -> bytes:
    with closing(luc.connect()) as server:
        server.connect()
        return server.sock.getpeercert(binary_form=True)


def lifetime_days(luc: WebLuc) -> int:
    served = x509.load_der_x509_certificate(certificate_of(luc))
    return (served.not_valid_after_utc - served.not_valid_before_utc).days


def next_ca(luc: WebLuc) -> pki.Authority:
    return pki.next_authority(pki.read_authority(luc.folder).certificate)


def rotate_ca(luc: WebLuc, new: pki.Authority) -> None:
    """Leaves the files as a completed rotation does."""
    files, (key, text) = KeyFiles(luc.config.security), pki.create_key()
    both = files.authorities().with_new(new.certificate)
    files.add_authority_key(pki.key_text(new.key))
    files.accept_authorities(both, [*both.certificates][1:])
    files.replace_pair(pki.renew_certificate(new, files.certificate(), key.public_key()), text)
    luc.tls = ssl.create_default_context(cafile=luc.ca)
    luc._in_loop(luc.web._renew())


def is_closed(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) != 0


def test_the_life_of_a_server(fresh: WebLuc, typed: Typed, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "RETRY_S", 0.0)
    here = f"--socket {fresh.root.path}"
    assert "is disabled" in typed(f"web status {here}")[1]
    assert fresh.web._server is None

    with socket.create_server((LOOPBACK, fresh.port)):
        code, said = typed(f"web enable --port {fresh.port} {here}")
    assert (code, "Address already in use" in said, "luc_" in said) == (6, True, False)
    code, said = typed(f"web enable --port {fresh.port} {here}")
    assert (code, "does not answer" in said, f"luc login {fresh.url}" in said) == (6, True, True)
    token = next(line for line in said.splitlines() if line.startswith("luc_"))
    first = {"user": "admin", "password": said.partition("password: ")[2].split()[0]}
    said = typed(f"web enable --port {fresh.port} {here}")[1]
    assert ("luc_" in said, "password:" in said, "ca.pem" in said) == (False, False, True)
    assert fresh.http("", "/auth/login", first).body["result"]["role"] == "govern"

    before = certificate_of(fresh)
    rotate_ca(fresh, next_ca(fresh))
    after = certificate_of(fresh)
    assert after != before

    killed = fresh.web._server
    os.kill(killed.pid, 9)
    deadline_s = time.monotonic() + PATIENCE_S
    while (fresh.web._server is killed or is_closed(fresh.port)) and time.monotonic() < deadline_s:
        time.sleep(0.05)
    assert fresh.http(token, "/v1/whoami").body["result"]["token"] == "first"

    monkeypatch.setattr(fresh.web._certificate, "_remaining_s", lambda: float("inf"))
    (fresh.folder / "web.pem").write_text("half a renewal")
    assert certificate_of(fresh) == after
    assert typed(f"web disable {here}")[0] == 0
    assert is_closed(fresh.port)
    assert not Path(f"{fresh.root.path}.web").exists()


def test_the_web_certificate_suits_apple_the_web_ca_and_earlier_logins(
    luc: WebLuc, look: str, typed: Typed
) -> None:
    served = x509.load_der_x509_certificate(certificate_of(luc))
    uses = served.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert (lifetime_days(luc), served.signature_hash_algorithm.name) == (90, "sha256")
    assert ([*uses], pki.names_of(served)) == ([x509.ExtendedKeyUsageOID.SERVER_AUTH], ("h1", LOOPBACK))
    said = typed(f"web ca --socket {luc.root.path}")[1]
    assert "does not cover h2" in said
    limits = x509.load_pem_x509_certificate(said.encode()).extensions.get_extension_for_class(
        x509.NameConstraints
    )
    assert [str(name.value) for name in limits.value.permitted_subtrees] == ["h1", f"{LOOPBACK}/32"]
    for root, of_luc in ((said, False), (luc.ca.read_text(), False), (luc.ca.read_text(), True)):
        save_login(SavedLogin(luc.url, look, root, of_luc))
        assert typed("whoami")[0] == 0


def test_the_web_certificate_renews_itself_once_a_host_can_sign(
    typed: Typed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "POLL_S", 0.05)
    monkeypatch.setattr(pki, "WEB_DAYS", 20)
    with closing(WebLuc(tmp_path)) as luc:
        key = (tmp_path / "ca.key").rename(tmp_path / "elsewhere.key")
        monkeypatch.setattr("lucos.cluster.renewal.exchange.ASKED_MAX", 0)  # h2 is simulated
        luc.enable()
        status = f"web status --socket {luc.root.path}"
        assert lifetime_days(luc) == pki.HOST_DAYS
        assert "cannot renew" in typed(status)[1]
        key.rename(tmp_path / "ca.key")
        wait_until(lambda: "cannot renew" not in typed(status)[1], PATIENCE_S, "a web certificate")
        server = luc.web._server
        assert lifetime_days(luc) == 20
        monkeypatch.setattr(pki, "WEB_DAYS", 90)
        wait_until(lambda: lifetime_days(luc) == 90, PATIENCE_S, "the renewal")
        assert luc.web._server is server


def test_one_command_restores_a_login_after_a_ca_rotation(fresh: WebLuc, typed: Typed) -> None:
    fresh.services.add(SimpleNamespace(state=lambda: key_state(fresh)), Renewer)
    fresh.enable()
    token, old = fresh.token("laptop"), fresh.root.call(requests.Keys()).fingerprint
    assert "address of a host is missing" in typed(f"login --fingerprint {old}")[1]
    typed(f"login {fresh.url}", token)
    rotate_ca(fresh, next_ca(fresh))
    new = fresh.root.call(requests.Keys()).fingerprint
    assert "luc login --fingerprint" in typed("ps")[1]
    assert "has no CA with" in typed(f"login --fingerprint {old}")[1]
    assert "as token:laptop" in typed(f"login --fingerprint {new}")[1]
    typed("logout")
    assert "as token:laptop" in typed(f"login {fresh.url} --fingerprint {new}", token)[1]


def test_a_rotation_from_a_laptop_is_announced_and_keeps_that_login(fresh: WebLuc, typed: Typed) -> None:
    new, asked = next_ca(fresh), list[bool]()
    fingerprint = authority_mark(new.certificate.public_bytes(Encoding.DER))

    async def ask(*, authority: bool) -> None:
        asked.append(authority)

    async def state() -> KeyState:
        changing = "the authority changes" if asked and asked.pop() else ""
        if changing:
            await asyncio.to_thread(rotate_ca, fresh, new)
        return replace(await key_state(fresh), changing=changing, affects_clients=True)

    fresh.services.add(SimpleNamespace(state=state, ask=ask), Renewer)
    fresh.enable()
    typed(f"login {fresh.url}", fresh.token("laptop", Role.GOVERN))
    said = typed("node remove h2")[1]
    assert said.index("luc login --fingerprint") < said.index("add --yes")
    code, said = typed("keys renew --authority")
    assert code == 0, said
    assert said.index("luc web ca") < said.index("authority changes") < said.index(fingerprint)
    assert typed("whoami")[0] == 0


def test_no_link_is_printed_without_the_web_ui(
    luc: WebLuc, look: str, typed: Typed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lucos.api.web.UI_LIBRARIES", tmp_path / "missing")
    said = typed(f"web enable --port {luc.port} --socket {luc.root.path}")[1]
    assert ("API only" in said, "make setup" in said, "In a browser" in said) == (True, True, False)
    said = typed("sim run demo --web")[1]
    assert ("make setup" in said, "https://" in said) == (True, False)


def test_a_certificate_of_your_own(fresh: WebLuc, typed: Typed, tmp_path: Path) -> None:
    ca = pki.create_authority(tmp_path / "own")[0]
    certificate, key = pki.issue_certificate(ca.parent, "www", [LOOPBACK])
    enable = f"web enable --port {fresh.port} --socket {fresh.root.path} --certificate {certificate} --key"
    assert "is not the key of" in typed(f"{enable} {fresh.config.security.key}")[1]
    assert fresh.root.call(requests.WebStatus()).settings is None
    token = fresh.token("own")
    assert fresh.url in typed(f"{enable} {key}")[1]
    assert "is not trusted" in typed(f"login {fresh.url}", token)[1]
    assert "is not trusted" in typed(f"login localhost:{fresh.port} --ca {ca}", token)[1]
    assert typed(f"login {fresh.url} --ca {ca}", token)[0] == 0


def test_a_token_goes_to_no_server_of_another_cluster(luc: WebLuc, look: str) -> None:
    since_s = time.time()
    with pytest.raises(Untrusted):
        log_in(luc.url, f"luc_{'0' * 32}{look[-41:]}")
    assert luc.root.call(requests.Audit(since_s)) == []


def test_luc_works_from_a_laptop(luc: WebLuc, govern: str, typed: Typed, tmp_path: Path) -> None:
    assert "luc login reaches" in typed("ps")[1]
    assert "not a token" in typed(f"login {luc.url}", govern[:-1])[1]
    assert "as token:governor" in typed(f"login {LOOPBACK}:{luc.port}", f"\ufeff{govern}\r\n")[1]
    assert not (tmp_path / "luc" / "login.json").stat().st_mode & 0o077
    assert typed("user add dora --role govern")[0] == 0
    assert "dora" in typed("user ls")[1]
    token = typed("token create dora-laptop --user dora --expires 2h")[1].split()[0]
    assert "cannot expire" in typed("token create forever --expires 30")[1]
    assert "as dora, with the role admin" in typed(f"login {luc.url}", token)[1]
    assert "dora-laptop" in typed("whoami")[1]
    for command in ("whoami", "user ls", "token ls"):
        assert {"admin", "govern"} & {*typed(command)[1].split()} == {"admin"}
        assert '"govern"' in typed(f"{command} --format json")[1]

    (tmp_path / "far.luc").write_text('[ve]\nname = "far"\nimage = "mini"\n[[vm]]\nname = "db"\n')
    assert typed(f"run {tmp_path / 'far.luc'}")[0] == 0
    assert "far.db" in typed("ps far")[1]
    assert [row.owner for row in luc.root.call(requests.Ps("far"))] == ["dora"]
    assert "run far" in typed("audit --by dora")[1].replace(str(tmp_path) + "/", "")
    assert "only on a host" in typed("node leave --yes")[1]

    assert typed("user role dora look")[0] == 0
    assert typed("stop far")[0] == typed("token ls")[0] == 5
    assert "not logged in to" in typed("ps --socket https://127.0.0.2:1")[1]
    assert typed("logout") == (0, "logged out\n")
    assert typed("ps")[0] == 4


def test_a_password_from_a_laptop(luc: WebLuc, typed: Typed) -> None:
    here, login = f"--socket {luc.root.path}", f"login {luc.url} --user Erik"
    typed(f"user add erik --role operate {here}")
    assert "12 to 256 characters" in typed(f"user password erik {here}", "short\n")[1]
    assert "name is missing" in typed(f"user password {here}")[1]
    assert typed(f"user password erik {here}", "\ufeffcaf\u00e9 au lait chaud\r\n")[0] == 0
    assert "is not trusted" in typed(login, "caf\u00e9 au lait chaud")[1]
    assert sys.stdin.tell() == 0, "it has asked for the password in vain"
    assert "as erik" in typed(f"{login} --ca {luc.ca}", "cafe\u0301 au lait chaud")[1]
    assert typed("user password", "caf\u00e9 au lait chaud\ntea without any milk\n")[0] == 0
    assert "session:" in typed("whoami")[1]
    assert "as erik" in typed(login, "tea without any milk")[1]
    secret = read_login().token
    assert typed("logout") == (0, "logged out\n")
    assert luc.http(secret, "/v1/whoami", source="127.0.2.1").status == 401
    assert typed(f"user password erik --remove {here}")[0] == 0
    assert UserRow("erik", "operate") in luc.root.call(requests.Users())


def test_a_login_takes_no_command_that_is_meant_for_this_machine(
    luc: WebLuc, look: str, typed: Typed, tmp_path: Path
) -> None:
    typed(f"login {luc.url}", look)
    assert client.find_socket() == luc.url
    (tmp_path / "labs" / "lab").mkdir(parents=True)
    (tmp_path / "labs" / "lab" / "agent.sock").symlink_to(luc.root.path)
    with pytest.raises(Unreachable, match="and the lab lab runs"):
        client.find_socket()
    client.DEFAULT_SOCKET.touch()
    assert client.find_socket() == str(client.DEFAULT_SOCKET)


def test_bytes_pass_both_ways_and_each_way_ends_alone(
    luc: WebLuc, govern: str, typed: Typed, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def echo(context: Context, _: requests.Connect) -> None:
        await context.stream.write(OPENED)
        while data := await context.stream.read():
            await context.stream.write(data)
        await context.stream.write(b"bye")

    def send() -> None:
        line.sendall(sent)
        line.shutdown(socket.SHUT_WR)

    monkeypatch.setitem(TABLE, requests.Connect, dataclasses.replace(TABLE[requests.Connect], handler=echo))
    typed(f"login {luc.url}", govern)
    sent = os.urandom(1 << 20) * 64  # more than all buffers on the way take
    line, said = Client().connect("shop.db", 22)
    with line, line.makefile("rb") as heard:
        line.settimeout(PATIENCE_S)
        threading.Thread(target=send).start()
        assert said + heard.read() == sent + b"bye"


def test_an_image_goes_up_and_comes_down(
    luc: WebLuc, govern: str, typed: Typed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    typed(f"login {luc.url}", govern)
    (tmp_path / "disk.raw").write_bytes(data := os.urandom(3 << 20))
    code, said = typed(f"image import {tmp_path / 'disk.raw'} --name far")
    assert code == 0, said
    code, said = typed(f"image export far {tmp_path / 'back.raw'}")
    assert code == 0, said
    assert (tmp_path / "back.raw").read_bytes() == data
    assert (
        luc.http(govern, "/v1/images?filter=owner=token:governor").body["result"]["images"][0]["name"]
        == "far"
    )


def test_the_agent_imports_no_server() -> None:
    code = "import sys, lucos.agent.daemon; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert "lucos.agent.web.service" in modules.split()
    assert not {"lucos.web", "starlette", "uvicorn", "websockets", "h11", "anyio"} & {*modules.split()}
