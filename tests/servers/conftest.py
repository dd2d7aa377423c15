"""Three servers with the package installed, as an administrator has them before the first command."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from machines import Bed

from servers import Servers, figures, write_guest_disk
from support.stock_debian import CODENAMES, newest_package, with_package


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--debian", type=int, choices=CODENAMES, default=13, help="the servers' release")
    parser.addoption("--sites", default="3,3,1", help="the number of hosts of each site in sites.py")
    parser.addoption("--source", type=Path, help="a checkout whose code runs instead of the package's")
    parser.addoption("--lasts", type=float, default=610.0, help="seconds for each of long_operations.py")
    parser.addoption("--waves", default="", help="the waves of long_operations.py, separated by spaces")


@pytest.fixture(scope="session")
def guest_disk(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("disk") / "debian.qcow2"
    write_guest_disk(path)
    return path


@pytest.fixture(scope="session")
def bed(pytestconfig: pytest.Config) -> Iterator[Bed]:
    if os.geteuid() != 0:
        pytest.fail("machines need root: sudo make test-servers")
    bed = Bed(f"t{os.getpid() % 10**7}", pytestconfig.getoption("source"))
    try:
        yield bed
    finally:
        bed.down()


@pytest.fixture(scope="session")
def servers(bed: Bed, guest_disk: Path, pytestconfig: pytest.Config) -> Servers:
    release = pytestconfig.getoption("debian")
    layers = with_package(newest_package(), release)
    began_s = time.monotonic()
    machines = bed.up(3, layers)
    figures.append(f"three servers with Debian {release} booted in {time.monotonic() - began_s:.1f} s")
    shutil.copy(guest_disk, machines[0].root / "root")
    return Servers(bed, machines)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    # Tests in other processes record theirs as properties.
    reports = [*terminalreporter.getreports("passed"), *terminalreporter.getreports("failed")]
    for figure in (*figures, *(text for report in reports for _, text in report.user_properties)):
        terminalreporter.write_line(figure)
