"""The house rules, as facts about the tree."""

from __future__ import annotations

import ast
import configparser
import os
import re
import subprocess
import sys
import tomllib
from collections import Counter
from fnmatch import fnmatch
from graphlib import TopologicalSorter
from pathlib import Path
from urllib.parse import urlsplit

import grimp
import pytest
from documents import ROOT

from lucos.compat.moved_modules import MOVED

SOURCES = sorted((ROOT / "src").rglob("*.py"))
PYTHON = [*SOURCES, *sorted((ROOT / "tests").rglob("*.py")), *sorted((ROOT / "scripts").glob("*.py"))]

SANS_IO = (
    "model",
    "plasma",
    "placement",
    "overlay",
    "networks",
    "resources",
    "volumes",
    "environments",
    "access/quotas",
    "compat/smbios_uuids.py",
    "compat/checkpoint_volumes.py",
    "compat/overlay_directory.py",
)
FORBIDDEN = {"time", "random", "socket", "asyncio", "threading", "subprocess"}
# Time budgets and statistics of the solver; what is decided under a work budget never asks for the time.
CLOCK = "src/lucos/placement/clock.py"

THREADED = tuple(f"src/lucos/{name}" for name in ("images", "disks", "storage"))

# By installed units, or by processes of an earlier release that still run.
STARTED_BY_NAME = (
    "agent/disks",
    "agent/image_worker",
    "agent/leaving",
    "cluster/hosts/readdress",
    "hypervisors/devices/at_boot",
    "hypervisors/watchdog",
    "images/serving/backup",
    "images/serving/gc",
    "images/serving/mender",
    "images/serving/service",
    "placement/worker",
)

# Written in pieces, so that this file does not find itself.
REGISTRIES = tuple(
    ".".join(parts)
    for parts in (
        ("pypi", "org"),
        ("pythonhosted", "org"),
        ("deb", "debian", "org"),
        ("security", "debian", "org"),
        ("snapshot", "debian", "org"),
        ("docker", "io"),
        ("ghcr", "io"),
        ("quay", "io"),
        ("pkg", "dev"),
    )
)


def _name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def _project_files() -> list[Path]:
    """The files of the tree that git does not ignore, found without git."""
    ignored = [".git", *((ROOT / ".gitignore").read_text().replace("/\n", "\n").split())]

    def kept(names: list[str]) -> list[str]:
        return [name for name in names if not any(fnmatch(name, pattern) for pattern in ignored)]

    files = []
    for folder, folders, names in os.walk(ROOT):
        folders[:] = kept(folders)
        files += [Path(folder) / name for name in kept(names)]
    return files


def _hosts_configured_here() -> set[str]:
    """The package hosts that this machine uses, whatever they are called."""
    texts = [value for name, value in os.environ.items() if name.startswith(("PIP_", "UV_"))]
    files = [Path("/etc/pip.conf"), *Path("/etc/apt").glob("sources.list*"), *Path("/etc/apt").glob("*/*")]
    texts += [
        file.read_text(errors="replace") for file in files if file.is_file() and os.access(file, os.R_OK)
    ]
    texts = [re.sub(r"(?m)^\s*(#|//).*", "", text) for text in texts]
    hosts = (urlsplit(url).hostname for text in texts for url in re.findall(r"https?://[^\s\"']+", text))
    return {host for host in hosts if host and re.search(r"[a-z].*\.", host)}


def test_no_package_host_is_named() -> None:
    hosts = {*REGISTRIES, *_hosts_configured_here()}
    for path in _project_files():
        text = path.read_bytes().decode(errors="replace")
        maybe = [host for host in hosts if host in text]  # much quicker
        named = [host for host in maybe if re.search(rf"(?<![\w-]){re.escape(host)}(?![\w-])", text)]
        assert not named, f"{_name(path)} names {named}"


def test_no_path_of_a_machine_is_named() -> None:
    foreign = re.compile(r"(?<![\w.])/(home|Users|root|work)/\w|/tmp/setup")
    for path in _project_files():
        if path == Path(__file__):
            continue
        text = path.read_bytes().decode(errors="replace")
        found = foreign.search(text)
        assert found is None, f"{_name(path)} names {found and found[0]}"


def test_python_files_say_what_they_are() -> None:
    assert not [_name(path) for path in PYTHON if not ast.get_docstring(ast.parse(path.read_text()))]


def test_what_others_start_by_name_stays() -> None:
    for name in STARTED_BY_NAME:
        module = f"lucos.{name.replace('/', '.')}"
        home = MOVED.get(module, (module,))[0].replace(".", "/")
        assert 'if __name__ == "__main__":' in (ROOT / "src" / f"{home}.py").read_text(), name


def test_no_two_tests_have_one_name() -> None:
    """pytest would take one for the other."""
    names = Counter(path.name for path in PYTHON if path.name.startswith("test_"))
    assert not [name for name, count in names.items() if count > 1]


def _imported(path: Path) -> set[str]:
    """The top-level modules a file imports anywhere in it."""
    names: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            names.add(node.module)
    return {name.partition(".")[0] for name in names}


@pytest.mark.parametrize("folder", SANS_IO)
def test_what_decides_does_no_io(folder: str) -> None:
    files = [path for path in SOURCES if path.is_relative_to(ROOT / "src" / "lucos" / folder)]
    assert files
    for path in files:
        allowed = {"time"} if _name(path) == CLOCK else set()
        assert not (_imported(path) & FORBIDDEN) - allowed, _name(path)


def test_only_the_registry_and_fencing_send_lease_requests() -> None:
    request = re.compile(r"\bRegistryLease\b|\blease\.(release_)?request\b")
    senders = {_name(path).removeprefix("src/lucos/") for path in SOURCES if request.search(path.read_text())}
    fencing = {"resources/leases.py", "environments/publishing/floating_ips.py"}
    assert {name for name in senders if not name.startswith(("registry/", "actors/"))} == fencing


def test_what_threads_decode_is_ready() -> None:
    """See `lucos.model.ready`."""
    structs, prepared, decoded = set(), set(), set()
    for path in SOURCES:
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.ClassDef(name=name, bases=[ast.Attribute(attr="Struct")], decorator_list=marks):
                    structs.add(name)
                    prepared.update(name for mark in marks if ast.unparse(mark) == "ready")
                case ast.Call(func=ast.Name("ready"), args=[ast.Name(name)]):
                    prepared.add(name)
                case ast.Call(
                    func=ast.Attribute(attr="decode"), keywords=[*_, ast.keyword("type", ast.Name(name))]
                ):
                    if _name(path).startswith(THREADED):
                        decoded.add(name)
    assert decoded & structs
    assert decoded & structs <= prepared


def _modules_with(pattern: str) -> set[str]:
    found = (path for path in SOURCES if re.search(pattern, path.read_text()))
    return {_name(path).removeprefix("src/lucos/").removesuffix(".py") for path in found}


def test_one_helper_runs_child_processes() -> None:
    direct_call = r"subprocess(\.| import .*)(run|call|check_\w+)\b|os\.system\(| = .*\.communicate\("
    assert _modules_with(direct_call) == {
        "disks/nbd/core/build",  # runs before LUC OS is installed
        "hypervisors/cloud_scripts",  # in a script that guests run
        "common/child_processes",
        "hostnet/lans",  # the child must survive cancellation
        "hypervisors/command/plain_qemu",  # runs without lucos
    }


def test_one_helper_calls_other_hosts() -> None:
    assert _modules_with(r"\bruntime\.ask\b") == {
        "control/calls",
        "access/owners/view",  # is itself a runtime, which filters the replies
        "registry/client",  # is below control, and also serves actors
    }


def test_one_helper_replaces_files() -> None:
    temporary = r"\b(draft|fresh|made|new|partial|temporary|tmp)"
    assert _modules_with(rf"\bos\.(rename|replace)\b|{temporary}\.(rename|replace)\([^,\n]*\)") == {
        "disks/nbd/core/build",  # runs before LUC OS is installed
        "common/atomic_files",
        "backups/files",  # restores a whole folder
        "cluster/join/config_files",  # commits several files, and resumes after a crash
        "images/formats/writer",  # must not overwrite a file that appeared meanwhile
        "images/stores/files",  # batches the flushes of many chunks
        "images/stores/packindex",  # replaces an SQLite database and its journals
    }


def test_imports_go_one_way() -> None:
    program = Path(sys.executable).with_name("lint-imports")
    run = subprocess.run(
        [program, "--no-cache"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT / "src")},
    )
    assert run.returncode == 0, run.stdout


def test_every_compat_module_has_a_layer() -> None:
    """The layers do not restrict a module that they do not name."""
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layered = set(" ".join(contracts[0]["layers"]).split())
    modules = {f"lucos.compat.{path.stem}" for path in SOURCES if path.parent.name == "compat"}
    assert modules - layered == {"lucos.compat.__init__"}


def test_no_module_imports_another_that_imports_it() -> None:
    graph = grimp.build_graph("lucos", cache_dir=None)
    imported = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    TopologicalSorter(imported).prepare()


def test_every_requirement_is_pinned() -> None:
    pins = (ROOT / "constraints.txt").read_text().splitlines()
    assert all(re.fullmatch(r"[\w.-]+==[\w.]+(; python_version .+)?", pin) for pin in pins)
    pinned = {pin.partition("==")[0].lower().replace("_", "-") for pin in pins}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    wanted = [*project["dependencies"], *(w for ws in project["optional-dependencies"].values() for w in ws)]
    names = {re.split(r"[<>=\[]", want)[0].lower() for want in wanted}
    assert names <= pinned


def test_systemd_unit_starts_the_agent() -> None:
    unit = configparser.ConfigParser(strict=False, interpolation=None)
    unit.optionxform = str
    unit.read(ROOT / "packaging" / "luc-agent.service")
    start = unit["Service"]["ExecStart"].split()
    assert start[1:] == ["agent", "--config", "/etc/luc/agent.toml"]
    assert unit["Service"]["KillMode"] == "process", "stopping the agent must not stop guests"
    assert unit["Service"]["OOMPolicy"] == "continue", "a killed policy or guest must not stop the agent"
