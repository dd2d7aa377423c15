"""Both forms of `run_program`, with real children."""

import asyncio
import os
from pathlib import Path

import pytest

from lucos.common.child_processes import ProgramTimedOut, run_program, run_program_async
from lucos.common.errors import EnvironmentMissing, OperationFailed


@pytest.fixture(params=["sync", "asyncio"])
def run(request):
    if request.param == "sync":
        return run_program
    return lambda *command, **options: asyncio.run(run_program_async(*command, **options))


def children():
    """Includes zombies."""
    return set(Path("/proc/thread-self/children").read_text().split())


def test_a_program_reads_its_input_to_the_end(run):
    assert run("cat", input="é" * 200_000).stdout == "é" * 200_000
    assert run("cat", input=b"\xff\r\n").stdout == "\ufffd\n"
    assert run("cat", input="", timeout_s=30) == run("cat", timeout_s=30) == (0, "", "")


def test_a_failure_has_the_last_error_line(run):
    command = ("sh", "-c", "echo out; echo warning >&2; echo disk full >&2; exit 3")
    with pytest.raises(OperationFailed) as failure:
        run(*command, hint="df")
    assert failure.value.in_full == "sh -c failed: disk full (df)"
    assert run(*command, check=False) == (3, "out\n", "warning\ndisk full\n")
    with pytest.raises(OperationFailed, match="false failed: exit code 1"):
        run("false")


def test_a_missing_program_differs_from_a_missing_folder(run, tmp_path):
    with pytest.raises(EnvironmentMissing) as failure:
        run("luc-absent", check=False, install_hint="apt install", cwd=tmp_path)
    assert failure.value.in_full == "the program luc-absent is absent (apt install)"
    with pytest.raises(FileNotFoundError):
        run("true", cwd=tmp_path / "absent")


def test_a_timeout_leaves_no_child(run):
    before = children()
    with pytest.raises(ProgramTimedOut, match=r"sleep 60 did not end within 0\.01 s"):
        run("sleep", "60", timeout_s=0.01)
    assert children() <= before


def test_cancellation_leaves_no_child():
    async def story(reader, writer):
        # The child reports once it has read its input, so the task is past the start by then.
        script = "cat; echo $$; exec sleep 60"
        task = asyncio.create_task(run_program_async("sh", "-c", script, input="", stdout=writer))
        pid = int(await asyncio.to_thread(reader.readline))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert not Path(f"/proc/{pid}").exists()

    read_fd, write_fd = os.pipe()
    with open(read_fd) as reader, open(write_fd, "w") as writer:
        asyncio.run(story(reader, writer))
