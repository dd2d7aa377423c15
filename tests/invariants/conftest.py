"""These pytest options set the number of seeds, or replay one seed.

| test | number of seeds | replay |
| --- | --- | --- |
| random runs | `--run-seeds` | `--run-seed` |
| simulated campaigns | `--campaigns` | `--run-seed` |
| runs with changing rules | `--rules-seeds` | `--rules-seed` |
| histories of all operations | `--histories`, starting at `--history-first` | `--history-seed` |
| histories on the real store | `--store-histories` | `--history-seed` |
| storage histories | `--storage-histories` | `--history-seed` |
| histories of sites | `--site-histories` | `--history-seed` |
| power histories | `--power-histories` | `--history-seed` |
| exploration | `--explore-long` adds the long cases | `--explore-path CASE:choices` |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

import pytest

from lucos.simulator.explore.cases import LONG, QUICK
from support.storage.runner import history_runner


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--run-seed", type=int, default=None, help="replay this seed alone")
    parser.addoption("--run-seeds", type=int, default=48, help="how many seeds to run")
    parser.addoption("--campaigns", type=int, default=200, help="how many simulated campaigns to run")
    parser.addoption("--rules-seed", type=int, default=None, help="replay this life under rules alone")
    parser.addoption("--rules-seeds", type=int, default=3, help="how many lives under rules to run")
    parser.addoption("--explore-path", default=None, help="replay this path alone")
    parser.addoption("--explore-long", action="store_true", help="explore the long cases too")
    parser.addoption("--history-seed", type=int, default=None, help="replay this history alone")
    parser.addoption("--histories", type=int, default=45, help="how many histories to run")
    parser.addoption("--store-histories", type=int, default=10, help="how many on the real store")
    parser.addoption("--storage-histories", type=int, default=3, help="how many with failing drives")
    parser.addoption("--site-histories", type=int, default=20, help="how many in autonomous sites")
    parser.addoption("--power-histories", type=int, default=6, help="how many with sleeping hosts")
    parser.addoption("--history-first", type=int, default=0, help="the seed of the first history")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    config = metafunc.config
    first_history = config.getoption("--history-first")
    for name, alone, count, first in (
        ("run_seed", "--run-seed", "--run-seeds", 0),
        ("campaign_seed", "--run-seed", "--campaigns", 0),
        ("rules_seed", "--rules-seed", "--rules-seeds", 0),
        ("history_seed", "--history-seed", "--histories", first_history),
        ("store_history_seed", "--history-seed", "--store-histories", first_history),
        ("site_seed", "--history-seed", "--site-histories", first_history),
        ("power_seed", "--history-seed", "--power-histories", first_history),
        ("storage_seed", "--history-seed", "--storage-histories", first_history),
    ):
        if name in metafunc.fixturenames:
            only, seeds = config.getoption(alone), range(first, first + config.getoption(count))
            metafunc.parametrize(name, [only] if only is not None else seeds)
    if "explored_case" in metafunc.fixturenames:
        path = config.getoption("--explore-path")
        names = [*QUICK, *LONG] if config.getoption("--explore-long") else [*QUICK]
        metafunc.parametrize("explored_case", [path.partition(":")[0]] if path else names)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With -v, print how often the histories ran each step and check."""
    counts: Counter[str] = Counter()
    for report in terminalreporter.getreports("passed") if terminalreporter.verbosity > 0 else ():
        counts.update(dict(report.user_properties).get("counts", {}))
    for kind, count in sorted(counts.items()):
        terminalreporter.write_line(f"{count:8} {kind}")


@pytest.fixture(scope="module")
def storage_history() -> Iterator[Callable[..., Counter[str]]]:
    with history_runner() as run:
        yield run


@pytest.fixture
def explore_path(request: pytest.FixtureRequest) -> str | None:
    """The path to replay, if one was given."""
    path: str | None = request.config.getoption("--explore-path")
    return path
