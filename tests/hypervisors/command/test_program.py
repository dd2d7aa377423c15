"""Common mistakes in driver programs each get a specific error message."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from lucos.cluster.join.setup import SetupOptions
from lucos.common.errors import EnvironmentMissing, LucError, OperationFailed
from lucos.hypervisors.command import driver
from lucos.hypervisors.command.program import Program
from lucos.hypervisors.command.protocol import Nothing
from lucos.hypervisors.watchdog import start_time_of


def saved(folder: Path, text: str, mode: int = 0o700, first: str = "#!/bin/sh\n") -> str:
    (path := folder / "mine").write_bytes((first + text).encode())
    path.chmod(mode)
    return str(path)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("echo hello", "mine describe answered hello: JSON is malformed"),
        ("echo '{\"protocol\": 1}'", "missing required field `name`"),
        ('echo \'{"protocol": 2, "name": "mine"}\'', "speaks protocol 2"),
        (
            "printf 'no \\033[2Jsuch\\nthing' >&2; exit 3",
            r"mine describe ended with status 3: no [^\x1b]*such thing",
        ),
        ('echo \'{"error": "no licence"}\'; exit 1', "mine describe: no licence"),
        ("head -c 2000000 /dev/zero; exec sleep 600", "printed more than 1 MiB"),
    ],
)
def test_a_wrong_answer_is_named(tmp_path: Path, text: str, said: str) -> None:
    with pytest.raises(LucError, match=said):
        Program(saved(tmp_path, text)).describe("tcg")


@pytest.mark.parametrize(
    ("mode", "first", "said"),
    [
        (0o600, "#!/bin/sh\n", "not executable"),
        (0o777, "#!/bin/sh\n", "other users can change it"),
        (0o700, "#!/bin/sh\r\n", "line ends of Windows"),
        (0o700, "\ufeff#!/bin/sh\n", "byte order mark"),
    ],
)
def test_a_file_that_cannot_be_the_program_is_refused(
    tmp_path: Path, mode: int, first: str, said: str
) -> None:
    with pytest.raises(EnvironmentMissing, match=said):
        Program(saved(tmp_path, "", mode, first))


def test_a_program_that_hangs_is_ended(tmp_path: Path) -> None:
    program, pid = Program(saved(tmp_path, f"echo $$ >{tmp_path}/pid; exec sleep 600")), tmp_path / "pid"

    def until_it_runs() -> None:
        if pid.exists() and pid.read_text():
            raise OperationFailed("enough")

    with pytest.raises(OperationFailed, match="enough"):
        program.call("pause", {}, Nothing, attend=until_it_runs)
    assert not start_time_of(int(pid.read_text()))
    with pytest.raises(OperationFailed, match="mine pause did not end within"):
        program.call("pause", {}, Nothing, 0.1)


def test_init_stops_at_what_the_program_misses(tmp_path: Path) -> None:
    finding = '{"findings": [{"status": "error", "text": "minectl is absent", "fix": "apt install mine"}]}'
    options = SetupOptions(state_dir=str(tmp_path), program=saved(tmp_path, f"echo '{finding}'"))
    settings = replace(options.hypervisor_settings, accel="tcg")
    with pytest.raises(EnvironmentMissing, match="minectl is absent") as missing:
        driver.require(settings)
    assert missing.value.hint == "apt install mine"
