"""The first session of the manual, typed as it is printed, with nothing prepared."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from live_luc import LUC

from house import documents
from lucos.api import requests
from lucos.api.answers import VmRow
from lucos.api.client import Client
from lucos.common.errors import LucError
from lucos.lab import lab_down
from lucos.lab.processes import PATIENCE_S, environment, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.slow]

PAGE = documents.ROOT / "docs/tutorials/getting-started.md"
# These go on until somebody stops them: who types them waits for what comes.
ENDLESS = ("luc events --follow", "luc console")


@pytest.fixture
def session(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A lab of another name than usual, for there may be one already."""
    name = f"first{os.getpid()}"
    monkeypatch.setenv("LUC_LAB", name)
    monkeypatch.delenv("LUC_SOCKET", raising=False)
    yield name
    lab_down(name)


def _vms() -> dict[str, VmRow]:
    return {row.id: row for row in Client().call(requests.Ps())}


def _relieved() -> bool:
    """The busy VMs of h1 are on several hosts now, and h1 has what the others there want."""
    violations = {row.name: row.violation for row in Client().call(requests.Nodes())}
    busy = {row.node for row in _vms().values() if row.workload == "cpu:28"}
    return len(busy) > 1 and not violations["h1"]


def _all_run_without_h2() -> bool:
    return {(row.state, row.node != "h2") for row in _vms().values()} == {("running", True)}


def _always() -> bool:
    return True


def _soon(promise: Callable[[], bool]) -> Callable[[], bool]:
    def kept() -> bool:
        try:
            return promise()
        except LucError:  # the host whose agent was asked has just died
            return False

    return kept


PROMISES = {"luc load h1 cpu:28": _relieved, "luc lab kill h2": _all_run_without_h2}


def test_the_first_session_works_as_printed(session: str, tmp_path: Path) -> None:
    said = tmp_path / "said"
    promise: Callable[[], bool] = _always
    for line in documents.typed(PAGE):
        print(f"# {line}")
        promise = PROMISES.get(line, promise)
        command = [*LUC, *line.split()[1:]]
        env = environment() | {"LUC_LAB": session}
        with (
            said.open("wb") as output,
            subprocess.Popen(
                command, cwd=documents.ROOT, env=env, stdin=subprocess.DEVNULL, stdout=output
            ) as luc,
        ):
            try:
                if line.startswith(ENDLESS):
                    wait_until(_soon(promise), PATIENCE_S, f"what follows from {line}", poll_s=0.5)
                    wait_until(lambda: said.stat().st_size > 0, PATIENCE_S, f"a word of {line}")
                    luc.send_signal(signal.SIGINT)
                    luc.wait(PATIENCE_S)
                    promise = _always
                else:
                    assert luc.wait(2 * PATIENCE_S) == 0, line
            finally:
                luc.kill()
                print(said.read_text(errors="replace"))
