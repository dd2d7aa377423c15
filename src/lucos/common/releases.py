"""Release numbers, and the oldest release whose hosts may run beside those of this one."""

from __future__ import annotations

import re

PREVIOUS_RELEASE = "0.4.0"
"""A rolling upgrade starts from this release. `scripts/build-deb.sh` copies the number into the package."""


def is_before(version: str, release: str) -> bool:
    """Whether a version, such as `0.4.0+20261230.0`, belongs to an earlier release than `release`."""
    return _numbers(version) < _numbers(release)


def upgrade_paths(previous: str = PREVIOUS_RELEASE) -> str:
    """The hint for a host that runs a release before `previous`."""
    return (
        f"upgrade all hosts to each release up to {previous} first; or stop all VMs and the services of all "
        "hosts, and install the package on each (offline upgrade)"
    )


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version.partition("+")[0])]
