"""The Jobs port with a real store, and this machine's shell in a folder as its guest."""

from __future__ import annotations

import asyncio
import io
import random
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.actors import Message
from lucos.actors.jobs import RunTasks, Task, TaskState, TaskStates
from lucos.actors.ports import Ran
from lucos.agent.guests import batch_jobs
from lucos.common.errors import OperationFailed, UnknownObject
from lucos.model.ve.vjob import Command, Exit
from lucos.storage.jobfiles import JobFiles
from lucos.storage.library import Library


class Guest:
    def __init__(self, folder: Path) -> None:
        self.root, self.deaf = folder / "guest", False
        (folder / "ca").write_text("one LUC")
        self.files = JobFiles(lambda: Library(folder / "state"), folder / "ca")

    async def _shell(self, _vm: str, line: str, data: bytes) -> Ran:
        if self.deaf:
            raise OperationFailed("no agent")
        done = subprocess.run(["sh", "-c", line], input=data, capture_output=True, check=False)
        return Ran(1, done.returncode, done.stdout, done.stderr)

    def until(self, task: Task, reached: Callable[[TaskState], object]) -> TaskState:
        """Each call is another agent."""

        async def follow() -> TaskState:
            sent: list[Message] = []
            port = batch_jobs.Jobs(
                self._shell, self.files, lambda _, message: sent.append(message), str(self.root)
            )
            while True:
                port.receive(RunTasks(1, (task,)), "leader")
                assert isinstance(sent[-1], TaskStates)
                if reached(state := sent[-1].by_vm[task.vm]):
                    return state
                await asyncio.sleep(0.01)

        return asyncio.run(asyncio.wait_for(follow(), 120.0))

    def end(self, task: Task) -> Exit:
        ended = self.until(task, lambda state: state.exit).exit
        assert ended
        return ended

    def read(self, name: str) -> bytes:
        return self.files.read(name, 0, 2**24)


@pytest.fixture
def guest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Guest]:
    monkeypatch.setattr(batch_jobs, "POLL_MIN_S", 0.02)
    made = Guest(tmp_path)
    yield made
    made.files.close()


def task(run: str, *results: str, stored: str = "") -> Task:
    return Task("job.w", "key", 0, Command(run, stored, results), {"LUC_INDEX": "7"})


def test_input_goes_in_and_results_come_out_once_across_agents(guest: Guest, tmp_path: Path) -> None:
    data, packed = random.Random(1).randbytes(700_000), io.BytesIO()
    (tmp_path / "data").write_bytes(data)
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        archive.add(tmp_path / "data", "data")
    guest.files.put("in", io.BytesIO(packed.getvalue()[:1000]))
    guest.files.append("in", packed.getvalue()[1000:], 2**20)
    job = task("echo \"it's $LUC_INDEX\"; echo b >&2; cat data >>'-a $b.bin'", "-a $*.bin", stored="in")
    guest.until(job, lambda state: state.started)
    ended = guest.end(job)
    assert (ended.code, ended.error, guest.read(ended.log)) == (0, "", b"it's 7\nb\n")
    with tarfile.open(fileobj=io.BytesIO(guest.read(ended.results))) as archive:
        assert archive.extractfile("./-a $b.bin").read() == data  # type: ignore[union-attr]

    guest.files.keep_only({"key"})
    assert guest.read("in")
    guest.files.keep_only({"key"}, young_s=0.0)
    assert guest.read(ended.log)
    with pytest.raises(UnknownObject):
        guest.read("in")


@pytest.mark.parametrize(
    ("run", "failure"),
    [
        ("no-such-program\ntouch out", "exit code 127"),
        ("true", "it left no out"),
        ("kill -9 0", "exit code 137"),
    ],
)
def test_a_failure_is_named(guest: Guest, run: str, failure: str) -> None:
    assert guest.end(task(run, "out")).failure == failure


def test_a_stopped_command_leaves_what_it_has(guest: Guest) -> None:
    job = task("echo half; touch out; sleep 100", "out")
    guest.until(job, lambda _: (guest.root / "job/out").exists())
    ended = guest.end(replace(job, stop=True))
    assert (ended.code, ended.error, guest.read(ended.log)) == (None, "it was stopped", b"half\n")
    assert ended.results


@pytest.mark.parametrize("disk_stays", [True, False])
def test_a_command_does_not_start_again_after_a_reboot(guest: Guest, disk_stays: bool) -> None:
    guest.end(task("true"))
    shutil.rmtree(guest.root / "run" if disk_stays else guest.root)
    assert guest.until(replace(task("true"), started=not disk_stays), lambda s: s.lost or s.exit).lost


def test_limits_are_kept(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in ("LOG_BYTES_MAX", "RESULTS_BYTES_MAX", "SILENT_S"):
        monkeypatch.setattr(batch_jobs, limit, 0)
    job = task("seq 50000 | tee out", "out")
    ended = guest.end(job)
    assert ended.failure.startswith("its results are too large")
    first, *_, last = guest.read(ended.log).splitlines()
    assert (first, last) == (b"[the first 262144 bytes were not kept]", b"50000")
    guest.deaf = True
    assert "lacks qemu-guest-agent" in guest.end(job).failure
