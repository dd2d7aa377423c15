"""The table of operations: each has a handler, a permission, an entry in the manual and a command."""

from __future__ import annotations

import ast
import asyncio
import shlex
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from typer.main import get_command

import lucos
from lucos.agent.catalog import TABLE, answer
from lucos.api import requests
from lucos.api.requests import REQUESTS
from lucos.cli.declared_commands import make_command
from lucos.cli.main import app
from lucos.common.errors import Refused
from lucos.compat.command_line import current_words
from lucos.control.context import Caller, Context, Permission

SOURCES = Path(lucos.__file__).parent
PAGE = Path(__file__).parents[3] / "docs/reference/api.md"
# Requests that no module of cli/ names: the command that sends each, and through which module.
INTERNAL = {
    "plancopy": ("plan", "agent/operations/rollouts.py"),
    "connect": ("forward", "api/client.py"),
    "console": ("console", "api/client.py"),
    "load": ("experiment run", "experiments/**/*.py"),
    "store": ("image", "storage/*.py"),
    "screen": ("screen", "api/client.py"),
    **dict.fromkeys(("offerstandby", "holdstandby", "confirmstandby"), ("apply", "sites/copies/*.py")),
    **dict.fromkeys(("listcopies", "recovercopy"), ("site recover", "sites/copies/*.py")),
    **dict.fromkeys(("returncopy", "takeovercopy"), ("site replace", "sites/replacement/*.py")),
    "leadupgrade": ("upgrade", "control/maintenance.py"),
    "admitsite": ("cluster join", "sites/admission.py"),
    "depart": ("leave", "cluster/**/*.py"),
    **dict.fromkeys(
        ("sitestoupgrade", "showpackage", "stagepackage", "passpackage"), ("upgrade", "cluster/upgrade/*.py")
    ),
    **dict.fromkeys(
        ("releases", "examinehost", "sendpackage", "installpackage", "reboothost"),
        ("upgrade", "cluster/upgrade/*.py"),
    ),
    **dict.fromkeys(
        ("getpart", "planpart", "recordpart", "applypart", "detachpart"),
        ("apply", "sites/spans/*.py"),
    ),
    **dict.fromkeys(("describepart", "checkpart", "sendpart"), ("migrate", "sites/handover/*.py")),
    "renamepart": ("rename", "sites/spans/renames.py"),
    "clonepart": ("clone", "agent/clones/spanning.py"),
}
# Forms of earlier releases. Only their programs send them.
EARLIER = {"disk"}
# The unit luc-guests sends it when its host shuts down.
OF_UNITS = {"evacuate"}
# For clients of HTTPS, which cannot follow `events`.
OF_PROGRAMS = {"readevents", "overview", "vmwindow", "hostwindow", "loadhistory"}
OF_PROGRAMS |= {"browsebackup", "capacity", "deletions", "sitemetrics", "sitescrapetargets"}


@cache
def requests_in(pattern: str) -> set[str]:
    """The operations that these modules name as `requests.Name`, or import."""
    found = set()
    handlers = SOURCES.glob("agent/operations/**/*") if "*" in pattern else ()
    for path in {*SOURCES.glob(pattern)} - {*handlers}:
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Attribute(value=ast.Name("requests"), attr=name):
                    found.add(name.lower())
                case ast.ImportFrom(module=str(module), names=names) if module.startswith("lucos.api"):
                    found |= {each.name.lower() for each in names if "answers" not in module}
    return found


def exists(words: str) -> bool:
    command: Any = get_command(app)
    for word in current_words(words.split()):
        command = command and command.get_command(None, word)
    return command is not None


@pytest.mark.parametrize("op", sorted(op for op, request in REQUESTS.items() if request.command))
def test_a_declared_command_accepts_its_own_example(op: str) -> None:
    request = REQUESTS[op]
    assert request.command
    make_command(op, request).make_context(op, shlex.split(request.command.example))


@pytest.mark.parametrize("op", sorted(REQUESTS))
def test_an_operation_has_a_permission_an_entry_in_the_manual_and_a_command(op: str) -> None:
    request = REQUESTS[op]
    (row,) = (
        line
        for line in PAGE.read_text().splitlines()
        if line.startswith(f"| `{op}` |") and line.count(" | ") >= 4
    )
    assert f"| {Permission(TABLE[request].needs)} |" in row
    if request.command:
        assert exists(request.command.words)
    elif op in INTERNAL:
        words, module = INTERNAL[op]
        assert exists(words)
        assert op in requests_in(module)
    elif op in OF_UNITS:
        assert op in requests_in("agent/**/*.py")
    else:
        assert op in requests_in("cli/**/*.py") | EARLIER | OF_PROGRAMS, "declare its command, or write one"


def test_the_table_has_nothing_but_the_requests() -> None:
    assert {*TABLE} == {*REQUESTS.values()}


def test_who_may_only_look_changes_nothing() -> None:
    guest = Caller("ada", permissions=frozenset({Permission.LOOK}))
    nothing: Any = None
    for request in (requests.Kill("shop"), requests.Drain("h1"), requests.Console("shop.db")):
        with pytest.raises(Refused, match=f"ada lacks the (operator|admin) role, which {request.op} needs"):
            asyncio.run(answer(Context(nothing, guest, nothing), request))
