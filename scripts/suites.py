"""Runs a suite of tests/suites.toml, or lists them all. `make test SUITE=name` builds what it needs first."""

from __future__ import annotations

import os
import re
import signal
import sys
import tomllib
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
# A make inside a suite must not inherit the choice of the suite, or the options of the outer make.
MAKE_VARIABLES = ("SUITE", "JOBS", "MAKEFLAGS", "MAKELEVEL", "MAKEOVERRIDES", "MFLAGS")


@dataclass(frozen=True)
class Suite:
    name: str
    description: str
    run: str
    builds: str = ""
    requires: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)
    tests: list[str] = field(default_factory=list)
    alone: bool = False

    def can_run_beside(self, other: Suite) -> bool:
        """Suites without their own servers share this machine's labs and packages."""
        return not (self.alone or other.alone) and "deb" in f"{self.builds} {other.builds}".split()

    def test_paths(self) -> list[str]:
        patterns = [*self.tests, *re.findall(r"\btests/[\w/.*-]+", self.run)]
        return sorted(str(path.relative_to(ROOT)) for it in patterns for path in ROOT.glob(it))

    def command(self) -> list[str]:
        return ["bash", "-ec", f"exec </dev/null\n{self.run}"]

    def environment(self) -> dict[str, str]:
        inherited = {key: value for key, value in os.environ.items() if key not in MAKE_VARIABLES}
        return inherited | {key: inherited.get(key) or default for key, default in self.variables.items()}


def load_suites(names: list[str]) -> list[Suite]:
    """The named suites, or all. Exits if a name is unknown."""
    table = tomllib.loads((ROOT / "tests/suites.toml").read_text())
    for name in names:
        if name not in table:
            similar = "".join(f" (did you mean {it}?)" for it in get_close_matches(name, table, 1))
            sys.exit(f"error: there is no suite {name}{similar}: make suites lists them")
    return [Suite(name, **table[name]) for name in dict.fromkeys(names or table)]


def main(names: list[str]) -> None:
    # Python ignores these, and a suite's programs would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    suites = load_suites(names)
    if not names:
        print(*(f"{suite.name:18} {suite.description}" for suite in suites), sep="\n")
    elif len(names) > 1:
        sys.exit(f'error: make test runs one suite: use make release-check SUITE="{" ".join(names)}"')
    else:
        os.chdir(ROOT)
        os.execvpe("bash", suites[0].command(), suites[0].environment())


if __name__ == "__main__":
    main(sys.argv[1:])
