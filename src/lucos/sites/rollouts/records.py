"""The shared record of a rollout, and what each site stores about it."""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated

import msgspec

from lucos.api.auth.signing import Proof
from lucos.api.rollouts import SiteState
from lucos.registry.table import Secret, Table
from lucos.sites.copies.pins import Pin
from lucos.sites.shared.sections import Section

REASON_CHARS_MAX = 300
FILE_BYTES_MAX = 512 * 1024
Reason = Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]


class Revision(msgspec.Struct, frozen=True):
    """`digest` is that of the file, which the site `origin` had first. `pins` has the file's image names."""

    number: int
    id: str
    digest: str
    selector: str
    pins: dict[str, Pin]
    origin: str
    has_failed: bool = False


class Waves(msgspec.Struct, frozen=True):
    """`order` has the sites for which the plan showed a change. Each gate is the end of a wave in it."""

    terms: tuple[str, ...] = ("100%",)
    order: tuple[str, ...] = ()
    gates: tuple[int, ...] = ()


class Rollout(msgspec.Struct, frozen=True):
    """`id` distinguishes a rollout from earlier ones of its name. `previous` is what an undo returns to.

    Results count for one `attempt`, and a pause for one `version`. Both are random, so that nothing carries
    over from a change that a promotion has lost. The failures of `skipped` sites stop nobody.
    In the `adopted` sites, the rollout takes over an existing VE. `replacements` has the numbers of the
    cells in the plan that replace lost ones. `check_s` is the longest time that a health check may take.
    """

    name: str
    id: str
    attempt: str
    version: str
    current: Revision
    previous: Revision | None
    waves: Waves
    by: str
    time_s: float
    undone: int = 0
    skipped: tuple[str, ...] = ()
    adopted: tuple[str, ...] = ()
    replacements: tuple[int, ...] = ()
    check_s: float = 0.0

    @property
    def revisions(self) -> tuple[Revision, ...]:
        return (self.current, self.previous) if self.previous else (self.current,)


class Report(msgspec.Struct, frozen=True):
    """A site's own state. It runs `revision`. `tested`: it has made the change, and passed the check."""

    attempt: Reason = ""
    state: SiteState = SiteState.WAITING
    reason: Reason = ""
    revision: int = 0
    revision_id: Reason = ""
    tested: bool = False
    is_stuck: bool = False
    since_s: float = 0.0


class Result(msgspec.Struct, frozen=True, array_like=True):
    """Signed with a site's CA key. `failure` is empty for a success."""

    failure: Reason
    signature: bytes


class Pause(msgspec.Struct, frozen=True):
    version: str
    time_s: float
    proof: Proof


class Evidence(msgspec.Struct, frozen=True):
    """The verified facts that open waves or stop the rollout. Any site may relay them."""

    attempt: str
    results: dict[str, Result] = {}
    pause: Pause | None = None

    @property
    def successes(self) -> set[str]:
        return {site for site, result in self.results.items() if not result.failure}

    @property
    def failures(self) -> dict[str, str]:
        return {site: result.failure for site, result in self.results.items() if result.failure}


class Sighting(msgspec.Struct, frozen=True):
    """A site's last report, and why the site did not answer since."""

    report: Report = Report()
    error: str = ""


class Sightings(msgspec.Struct, frozen=True):
    sites: dict[str, Sighting] = {}


class StoredFile(msgspec.Struct, frozen=True):
    """`content` is a `VeFile` as JSON."""

    content: str
    stored_s: float


def digest_of(content: str) -> str:
    return sha256(content.encode()).hexdigest()


ROLLOUTS = Section("rollout/", Rollout)
ROLLOUT_FILES = Table("rollouts/file/", StoredFile, secrets=(Secret.GUESTS,))
"""By digest. Evidence is by attempt, and the other records by the id of their rollout."""
ROLLOUT_REPORTS = Table("rollouts/report/", Report)
EVIDENCE = Table("rollouts/evidence/", Evidence)
SIGHTINGS = Table("rollouts/sightings/", Sightings)
ROLLOUT_LEASE = Table("rollouts/lease", bytes)
