"""Test helpers live in tests/support. What tests of several folders need is made here, once."""

import gc
import os
import signal
import sys
from collections import defaultdict
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from lucos.images.stores import outages
from lucos.storage.library import Library
from lucos.storage.mini import install_mini

sys.path.insert(0, str(Path(__file__).parent))

# No test may reach the cluster that its user is logged in to.
os.environ["LUC_LOGIN"] = os.path.join(os.devnull, "login.json")

# These belong to other suites of suites.toml.
collect_ignore = ["bmcs", "examples", "guests", "integrations", "kvm", "nfs", "page", "servers"]

# A shell that starts the tests with & makes them ignore Ctrl-C, and their processes would inherit that.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The same cases each time, however busy the machine is; `make fuzz` draws new ones.
settings.register_profile(
    "lucos", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("lucos")


# Tests switch stores off for good. Those of outages set their own limit.
outages.OUTAGE_S = 0.0


@pytest.fixture(scope="session")
def store(request: pytest.FixtureRequest) -> Path:
    """An image store with the mini image, kept between runs."""
    assert request.config.cache is not None
    folder = request.config.cache.mkdir("lucos-images")
    with closing(Library(folder)) as images:
        install_mini(images, progress=print)
    return folder / "store"


def pytest_configure(config: pytest.Config) -> None:
    # At its end, pytest deletes the folders of earlier runs. Their leftovers are no failure of this run.
    config.addinivalue_line("filterwarnings", r"default:\(rm_rf\) error removing:pytest.PytestWarning")
    # Before 3.11.8, `ssl` does not close a socket that is reset before its handshake (CPython gh-113280).
    if sys.version_info < (3, 11, 8):
        config.addinivalue_line(
            "filterwarnings", "ignore:unclosed <ssl.SSLSocket (?!.*raddr):ResourceWarning"
        )


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Of a test with `sample(N)`, all but N evenly spaced cases are slow."""
    sampled = defaultdict(list)
    for item in items:
        if mark := item.get_closest_marker("sample"):
            sampled[item.nodeid.partition("[")[0], mark.args[0]].append(item)
    for (_, count), cases in sampled.items():
        quick = {number * len(cases) // count for number in range(count)}
        for number, case in enumerate(cases):
            if number not in quick:
                case.add_marker("slow")


def pytest_collection_finish() -> None:
    gc.freeze()  # or each garbage collection would walk all modules and thousands of tests


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Name a failure at once, as a long suite prints its summary hours later."""
    if report.failed:
        lines = report.longreprtext.splitlines()
        errors = [line for line in lines if line.startswith(("E ", "> "))] or lines[-3:]
        print(f"\n{report.nodeid} failed:", *errors[:12], sep="\n", flush=True)
