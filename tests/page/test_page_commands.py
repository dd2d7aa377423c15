"""Each command that the web UI can show exists. `act` also parses those that a story meets."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import lucos.web
from support.command_lines import accepted, resolve_command

STATIC = Path(lucos.web.__file__).parent / "static"
CALL = re.compile(r'\bluc\(((?:\s*"[a-z]+",?)+)((?:[^()]|\((?:[^()]|\([^()]*\))*\))*)\)')


def test_commands_and_options_in_the_sources_exist() -> None:
    files = [*STATIC.glob("tools/**/*.js"), *STATIC.glob("views/s*/*.js")]
    calls = [call for file in files for call in CALL.findall(file.read_text())]
    assert len(calls) > 30
    for words, rest in calls:
        command, _ = resolve_command(re.findall("[a-z]+", words))
        known = {name for each in command.params for name in (*each.opts, *each.secondary_opts)}
        assert set(re.findall('"(--[a-z-]+)"', rest)) <= known, words


@pytest.mark.parametrize("line", ["luc image frobnicate", "luc image ls --frobnicate"])
def test_a_wrong_command_is_noticed(line: str) -> None:
    with pytest.raises(Exception, match="frobnicate"):
        accepted(line)
