"""The real apt reads what `make repository` writes, from a web server on loopback."""

from __future__ import annotations

import fcntl
import shutil
import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from lucos.cluster.upgrade import apt_source
from lucos.common.errors import Busy, EnvironmentMissing, InputError, LucError, OperationFailed, Refused
from support.apt_repository import flip_bit, new_publisher
from support.stock_debian import run

pytestmark = pytest.mark.slow
CONTROL = "Package: luc\nVersion: {}\nArchitecture: amd64\nMaintainer: x\nDescription: x\n y\n"


class Handler(SimpleHTTPRequestHandler):
    def do_GET(self):
        del self.headers["If-Modified-Since"]  # it counts whole seconds
        super().do_GET()


class Repository:
    def __init__(self, root, publisher, url):
        self.root, self.publisher, self.url = root, publisher, url
        self.folder, self.source = root / "www", root / "etc/apt/sources.list.d/ours.list"

    def publish(self, version, *more, content=""):
        tree = self.root / "tree"
        for name, text in {"DEBIAN/control": CONTROL.format(version), "opt/luc/bin/luc": content}.items():
            (tree / name).parent.mkdir(0o755, parents=True, exist_ok=True)
            (tree / name).write_text(text)
        run("dpkg-deb", "--build", tree, self.root / "a.deb")
        return self.publisher.publish(self.root / "a.deb", self.folder, *more)

    def configure(self, option=""):
        self.source.write_text(f"deb [signed-by={self.root}/luc.asc {option}] {self.url} luc main\n")

    def packages(self) -> list[Path]:
        return sorted(self.folder.rglob("*.deb"))


@pytest.fixture
def repository(tmp_path, monkeypatch):
    for name in ("etc/apt/sources.list.d", "etc/apt/apt.conf.d", "etc/apt/preferences.d", "var/cache/apt"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "var/lib/apt/lists").mkdir(parents=True)
    (tmp_path / "status").write_text(CONTROL.format("0.5.0+0") + "Status: install ok installed\n")
    (tmp_path / "apt.conf").write_text(
        f'Dir "{tmp_path}"; Dir::State::status "{tmp_path}/status"; APT::Sandbox::User "root";\n'
        'Acquire::http::Proxy "DIRECT"; Acquire::Retries "0";\n'
    )
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.setattr(apt_source, "CACHE", tmp_path / "packages")
    handler = partial(Handler, directory=tmp_path / "www")
    with new_publisher() as publisher, ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        repository = Repository(tmp_path, publisher, f"http://127.0.0.1:{server.server_port}/")
        repository.publish("0.5.0+1")
        shutil.copy(repository.folder / "luc.asc", tmp_path)
        repository.configure()
        yield repository
        server.shutdown()


def fetch(wanted=""):
    with apt_source.fetched_package(wanted, print) as package:
        return package.version


def test_the_newest_or_the_chosen_version_is_fetched_once(repository):
    assert fetch() == "0.5.0+1"
    repository.publish("0.10.0+1")
    repository.publish("0.5.0+2")
    assert [fetch(), fetch("0.5.0"), fetch("0.5.0+1")] == ["0.10.0+1", "0.5.0+2", "0.5.0+1"]
    with pytest.raises(InputError, match=r"do not offer luc 0\.6\.0"):
        fetch("0.6.0")
    (cached,) = apt_source.CACHE.iterdir()
    flip_bit(cached)
    assert fetch("0.5.0+1")
    shutil.rmtree(repository.folder / "pool")
    with apt_source.fetched_package("0.5.0+1", print), pytest.raises(Busy):
        fetch()


@pytest.mark.parametrize("uri", ["{url}", "file:{root}/www"])
def test_other_forms_of_a_source_work_beside_a_broken_one(repository, uri):
    uri = uri.format(**vars(repository))
    repository.source.write_text(f"deb [trusted=yes] {repository.url} missing main\n")
    repository.source.with_name("luc.sources").write_text(
        f"Types: deb\nURIs: {uri}\nSuites: luc\nComponents: main\nSigned-By: {repository.root}/luc.asc\n"
    )
    assert fetch() == "0.5.0+1"


def test_the_command_waits_for_the_daily_job_of_apt(repository):
    fetch()
    with (repository.root / "var/lib/apt/lists/lock").open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        with apt_source.fetched_package("", lambda text: "waiting for process" in text and lock.close()):
            assert lock.closed


def test_a_changed_package_is_neither_taken_nor_signed_again(repository):
    flip_bit(*repository.packages())
    with pytest.raises(Refused, match="not the package that its publisher signed"):
        fetch()
    with pytest.raises(RuntimeError, match="has changed since it was signed"):
        repository.publish("0.5.0+2")
    flip_bit(*repository.packages())
    assert fetch() == "0.5.0+1"


@pytest.mark.parametrize("pattern", ["InRelease", "SHA256/*"])
def test_a_changed_index_is_neither_taken_nor_signed_again(repository, pattern):
    for path in (*repository.folder.rglob(pattern), *repository.folder.rglob("Packages")):
        path.write_text(path.read_text().replace(": luc", ": cul", 1))
    with pytest.raises(LucError, match=r"BADSIG|not signed|Hash Sum mismatch"):
        fetch()
    with pytest.raises(RuntimeError, match=r"BAD signature|has changed"):
        repository.publish("0.5.0+2")


def test_another_key_is_an_error_although_apt_has_earlier_lists(repository):
    fetch()
    repository.publisher.add_key("other@example.org")
    with pytest.raises(RuntimeError, match="several keys"):
        repository.publish("0.5.0+2", "KEY=example.org")
    repository.publish("0.5.0+2", "KEY=other@example.org")
    with pytest.raises(OperationFailed, match="cannot verify the source"):
        fetch()


def test_an_unsigned_source_is_refused_whatever_apt_allows(repository):
    (repository.folder / "dists/luc/InRelease").unlink()
    with pytest.raises(EnvironmentMissing, match="does not have a Release file"):
        fetch()
    for option in ("trusted=yes", "allow-insecure=yes"):
        repository.configure(option)
        with pytest.raises(Refused, match="does not authenticate"):
            fetch()
    repository.configure()
    (repository.root / "etc/apt/apt.conf.d/lax").write_text(
        'Acquire::AllowInsecureRepositories "true"; APT::Get::AllowUnauthenticated "true";\n'
    )
    with pytest.raises(OperationFailed, match="cannot verify the source"):
        fetch()


def test_a_signature_that_apt_once_ignored_is_checked(repository):
    repository.publisher.add_key("other@example.org")
    repository.publish("0.5.0+2", "KEY=other@example.org")
    repository.configure("trusted=yes")
    run("apt-get", "update")
    repository.configure()
    with pytest.raises(OperationFailed, match="cannot verify the source"):
        fetch()


def test_apt_upgrades_the_package_only_on_request(repository):
    run("apt-get", "update")
    assert "Inst luc" not in run("apt-get", "--simulate", "dist-upgrade")
    assert "Inst luc" in run("apt-get", "--simulate", "install", "-t", "luc", "luc")


def test_a_client_that_began_before_a_publication_finishes(repository):
    signed = repository.folder / "dists/luc/InRelease"
    read_before = signed.read_bytes()
    assert "keeps its file" in repository.publish("0.5.0+1", content="built again")
    for _ in range(2):
        repository.publish("0.5.0+2", "KEEP=1")
    signed.write_bytes(read_before)
    assert fetch() == "0.5.0+1"


def test_old_builds_go_and_the_previous_release_stays(repository):
    for build in range(8, 13):
        said = repository.publish(f"0.6.0+{build}", "KEEP=2")
    assert "offers luc 0.5.0+1, 0.6.0+11, 0.6.0+12\n" in said
    assert (len(repository.packages()), len([*repository.folder.rglob("SHA256/*")])) == (4, 2)
    with pytest.raises(RuntimeError, match="raise KEEP"):
        repository.publish("0.4.0+1", "KEEP=2")
