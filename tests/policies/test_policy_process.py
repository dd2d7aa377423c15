"""A policy's process: what it gets, what it may do, and how each of its failures is told."""

from __future__ import annotations

import os
import socket
from contextlib import closing
from pathlib import Path
from textwrap import indent

import pytest

from lucos.common.errors import InputError, Refused
from lucos.policies import Host, State, Table, Vm
from lucos.policies.runner import RETRY_S, PolicyRunner
from lucos.policies.settings import OwnPolicySettings
from lucos.policies.source import check_writers, read_policy

STATE = State((Host("h1", "lyon"), Host("h2", "nice"), Host("h3", "nice")), (Vm("shop.db", "h1"),))
HEAD = "from lucos.policies import Decision\nclass Policy:\n    def decide(self, state):\n"


@pytest.fixture
def policy(tmp_path):
    """Makes a runner whose `decide` has this body, from line 4 on."""
    runners = []

    def make(body, printed=print, live=False, **settings):
        file = tmp_path / "réglé.py"
        file.write_text(HEAD + indent(body, " " * 8))
        file.chmod(0o644)
        runners.append(PolicyRunner(f"{file}:Policy", OwnPolicySettings(**settings), printed, live=live))
        return runners[-1]

    yield make
    for runner in runners:
        runner.close()


@pytest.mark.parametrize(
    ("body", "told"),
    [
        ("x = 0\nreturn 1 / x", "5: ZeroDivisionError: division by zero"),
        ("x = []\nwhile x.append(bytes(2**20)) is None: pass", "5: it needs more than 512 MiB"),
        ("import ctypes\nctypes.string_at(0)", "5: its process ended with signal 11"),
        ("if state.vms:\n    return [1]\nreturn Decision()", "5: decide must return a Decision, not [1]"),
        ("return Decision(places={'shop.db': 'nise'})", "4: the place of shop.db: 'nise' is no host or site"),
        ("state.vms[0].host = 'h2'", "4: AttributeError: immutable type"),
        ("pass\nreturn (", "5: SyntaxError"),
    ],
)
def test_a_failure_names_file_and_line(policy, tmp_path, body, told) -> None:
    assert policy(body).ask(STATE, 0.0).error.startswith(f"{tmp_path}/réglé.py:{told}")


def test_it_knows_its_file_as_any_module_does(policy, tmp_path) -> None:
    assert policy("raise ValueError(__file__)").ask(STATE, 0.0).error.endswith(f"Error: {tmp_path}/réglé.py")


def test_a_loop_in_native_code_ends_although_it_catches_everything(policy) -> None:
    body = "try:\n    sum(iter(int, 1))\nexcept BaseException:\n    pass"
    assert "réglé.py:5: it took more than 0.5 s" in policy(body, timeout_s=0.5).ask(STATE, 0.0).error


def test_it_remembers_until_it_fails_then_waits_unless_it_is_repaired(policy, tmp_path) -> None:
    said = []
    body = "self.n = getattr(self, 'n', 0) + 1\nprint(self.n, 'x' * 99999)\nassert self.n < 2\n"
    runner = policy(body + "return Decision(places={'shop.db': 'nice'})", said.append)
    first = runner.ask(STATE, 0.0)
    assert first.places == {"shop.db": ("h2", "h3")}
    assert 0 < len(said[0]) <= 8192
    assert runner.ask(STATE, 1.0).error == runner.ask(STATE, 2.0).error != ""
    assert len(said) == 2
    assert runner.ask(STATE, 1.0 + RETRY_S) == first
    assert runner.ask(STATE, 2.0 + RETRY_S).error
    (tmp_path / "réglé.py").write_text(f"{HEAD}        return Decision()".replace("\n", "\r\n"), "utf-16")
    mended = runner.ask(STATE, 3.0 + RETRY_S)
    assert (mended.error, mended.version != first.version) == ("", True)


def install_package(folder: Path) -> None:
    (folder / "heating").mkdir()
    (folder / "heating/__init__.py").write_text("")
    (folder / "heating/own.py").write_text(f"{HEAD}        return Decision(run=[str(state.time_s)])")
    info = folder / "heating-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: heating\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[lucos.policies]\nfurnaces = heating.own:Policy\n")


def test_an_entry_point_is_a_policy(tmp_path, monkeypatch) -> None:
    install_package(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with closing(PolicyRunner("heating:furnaces", OwnPolicySettings(), print, live=False)) as runner:
        verdict = runner.ask(STATE, 7.0)
    assert verdict.error == f"{tmp_path}/heating/own.py:4: run names '7.0', which is not in state.jobs"
    with pytest.raises(InputError, match="did you mean furnaces"):
        read_policy("heating:furnace", OwnPolicySettings(), live=False)


@pytest.mark.lab  # it needs root
def test_on_a_host_a_packages_policy_runs_confined_and_finds_its_other_modules(tmp_path, monkeypatch) -> None:
    install_package(tmp_path)
    body = "import os\nfrom heating import table\nprint(os.getuid())\nreturn Decision(places=table.PLACES)"
    (tmp_path / "heating/own.py").write_text(HEAD + indent(body, " " * 8))
    (tmp_path / "heating/table.py").write_text("PLACES = {'shop.db': 'nice'}")
    for path in (tmp_path, *tmp_path.rglob("*")):
        path.chmod(0o755)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    said = []
    with closing(PolicyRunner("heating:furnaces", OwnPolicySettings(), said.append, live=True)) as runner:
        verdict = runner.ask(STATE, 0.0)
    assert (verdict.error, verdict.version, verdict.places) == ("", "1.0", {"shop.db": ("h2", "h3")})
    assert said[0].strip() == "65534"


@pytest.mark.lab  # it needs root
def test_on_a_host_it_reaches_no_file_no_socket_and_starts_nothing(policy, tmp_path) -> None:
    disk = tmp_path / "disk"
    disk.write_text("data")
    disk.chmod(0o666)
    with socket.create_server(("127.0.0.1", 0)) as server:
        body = f"""import decimal, os, socket, numpy
for step in (
    lambda: os.unlink({str(disk)!r}),
    lambda: socket.create_connection({server.getsockname()!r}),
    lambda: os.fork() or os._exit(0),
    lambda: open("/new", "w"),
):
    try:
        step()
    except OSError as error:
        print(error.strerror)
print(os.getresuid())
return Decision()"""
        said = []
        assert policy(body, said.append, live=True).ask(STATE, 0.0).error == ""
    assert said[0].splitlines() == [
        "No such file or directory",
        "Network is unreachable",
        "Resource temporarily unavailable",
        "Permission denied",
        "(65534, 65534, 65534)",
    ]
    assert disk.read_text() == "data"


def test_a_host_takes_no_file_that_others_may_write_or_replace(tmp_path) -> None:
    folder, link = tmp_path / "open", tmp_path / "link.py"
    folder.mkdir(0o755)
    (file := folder / "mine.py").touch(0o644)
    link.symlink_to("open/mine.py")
    check_writers(link)
    for path in (file, folder):
        path.chmod(0o775)
        with pytest.raises(Refused, match=f"others than root may write {path}$"):
            read_policy(f"{link}:Policy", OwnPolicySettings(), live=True)
        path.chmod(0o755)
    file.unlink()
    with pytest.raises(InputError, match="No such file") as caught:
        check_writers(link)
    assert "every host" in caught.value.hint


def test_a_table_is_read_as_a_spreadsheet_saved_it() -> None:
    table = Table("heat.csv", "kW;Site;Hour\n2,5;007;6\n\n1;nice;7,5\n")
    assert table.rows(site=str, kw=float) == [("007", 2.5), ("nice", 1.0)]
    with pytest.raises(InputError, match=r"heat\.csv:4: hour: '7,5' is not a whole number"):
        table.rows(hour=int)
