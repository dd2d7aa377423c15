"""The files that people write mean the same however an editor, Windows or a spreadsheet saved them."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lucos.common.errors import InputError
from lucos.common.texts import TEXT_BYTES_MAX, read_text
from lucos.control.config import load_config
from lucos.environments.vefile.reader import load_ve
from lucos.placement.interchange import load
from lucos.plasma import read_source
from lucos.simulator.inputs.scenario_files import load_scenario

VE = """[ve]
name = "kaese"
image = "mini"
[[vm]]
name = "web"
count = 2
[constraints]
plasma = '''
spread(web[1..2]);
'''
"""
RULES = "// Für beide Häuser\nspread({a, b});\n"
SCENARIO = 'name = "slow"\nduration_s = 60\n[platform]\nhosts = 4\n'
AGENT = '# Büro\n[agent]\nnode = "h1"\nlisten = "10.0.0.1"\n'

Read = Callable[[Path], Any]


def ve_of(path: Path) -> Any:
    return msgspec.to_builtins(load_ve(path))


KINDS: dict[str, tuple[str, Read]] = {
    "shop.luc": (VE, ve_of),
    "site.plasma": (RULES, lambda path: read_source(path).text),
    "slow.toml": (SCENARIO, load_scenario),
    "agent.toml": (AGENT, load_config),
}
FORMS: dict[str, Callable[[str], bytes]] = {
    "Notepad": lambda text: b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode(),
    "PowerShell": lambda text: b"\xff\xfe" + text.replace("\n", "\r\n").encode("utf-16-le"),
    "big-endian": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "old Mac": lambda text: text.replace("\n", "\r").encode(),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", KINDS)
def test_how_a_file_was_saved_changes_nothing(tmp_path: Path, name: str, form: str) -> None:
    text, read = KINDS[name]
    path = tmp_path / name
    path.write_text(text)
    plain = read(path)
    path.write_bytes(FORMS[form](text))
    assert read(path) == plain


@pytest.mark.parametrize("form", FORMS)
def test_how_a_cluster_was_saved_changes_nothing(tmp_path: Path, form: str) -> None:
    nodes, vms = [{"name": "nœud", "capacity": {}}], [{"name": "käse", "node": "nœud", "demand": {}}]
    value = {"nodes": nodes, "vms": vms}
    text = json.dumps({"lucos": 1, "type": "PlacementProblem", "value": value}, indent=1, ensure_ascii=False)
    path = tmp_path / "cluster.json"
    path.write_bytes(FORMS[form](text))
    assert load(path).cluster.vms["käse"].node == "nœud"


@pytest.mark.parametrize("name", KINDS)
def test_a_text_in_a_code_page_is_refused_with_its_line(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    path.write_bytes(b"# one\r\n# two\r\n# F\xfcr alle\r\n")
    with pytest.raises(InputError, match=r"not UTF-8 text: line 3 has the byte 0xFC") as error:
        KINDS[name][1](path)
    assert "save it as UTF-8" in error.value.hint


@pytest.mark.parametrize(
    ("data", "said"),
    [
        ("[ve]".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        (b"\xff\xfe[\0v", "its byte-order mark says UTF-16, and it is damaged or cut off"),
    ],
)
def test_what_is_not_readable_as_utf_16_says_why(tmp_path: Path, data: bytes, said: str) -> None:
    (tmp_path / "a").write_bytes(data)
    with pytest.raises(InputError, match=said):
        read_text(tmp_path / "a")


@pytest.mark.parametrize("name", KINDS)
def test_what_has_no_end_is_refused_at_once(name: str) -> None:
    with pytest.raises(InputError, match=f"/dev/zero: too large: it may have {TEXT_BYTES_MAX >> 20} MiB"):
        KINDS[name][1](Path("/dev/zero"))


@pytest.mark.parametrize("name", ["shop.luc", "slow.toml", "agent.toml"])
@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("x = " + "[" * 100_000, "lists and tables in each other"),
        ("x = " + "{a = " * 100_000, "lists and tables in each other"),
        (".".join("a" * 20_000) + " = 1", "parts in a key"),
        ("[" + " . ".join(['"a"'] * 20_000) + "]", "parts in a key"),
    ],
)
def test_depth_has_a_limit_that_is_named_at_once(tmp_path: Path, name: str, text: str, said: str) -> None:
    path = tmp_path / name
    path.write_text(f"# deep\n{text}\n")
    begin_s = time.process_time()
    with pytest.raises(InputError, match=f"ore than 32 {said}.*|line 2"):
        KINDS[name][1](path)
    assert time.process_time() - begin_s < 2


def test_brackets_and_points_in_texts_and_comments_are_not_counted(tmp_path: Path) -> None:
    many = "[{" * 50 + "." * 50
    path = tmp_path / "shop.luc"
    path.write_text(f"# {many}\n{VE}".replace("spread", f"// {many}\nspread"))
    assert len(load_ve(path).vms) == 2


def test_spaces_after_the_quotes_of_a_script_do_not_move_its_errors(tmp_path: Path) -> None:
    path = tmp_path / "shop.luc"
    path.write_text(VE.replace("plasma = '''", "plasma = '''  ").replace("spread", "spraed"))
    with pytest.raises(Exception, match=r"shop\.luc:9:1:"):
        load_ve(path)
