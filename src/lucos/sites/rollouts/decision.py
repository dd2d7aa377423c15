"""What a site does next with its copy of a rollout's VE. Sans-IO."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from lucos.api.rollouts import SiteState
from lucos.common.texts import parse_toml
from lucos.sites.rollouts.records import Report, Revision, Rollout
from lucos.sites.rollouts.waves import Turn
from lucos.sites.trials.records import Phase, Trial


class Action(Enum):
    WITHDRAW = auto()
    """Start nothing. A change under way continues."""
    SUBMIT = auto()
    UNDO = auto()
    SUBMIT_PREVIOUS = auto()


class Copy(NamedTuple):
    """The VE in `site`. `source` is its file, or None if there is no VE. `gone` says where the VE went."""

    site: str
    source: str | None
    is_namesake: bool = False
    gone: str = ""
    trial: Trial | None = None
    report: Report = Report()
    replacement: tuple[int, ...] = ()

    @property
    def last_begun(self) -> Trial | None:
        return self.trial.previous if self.trial and self.trial.is_waiting else self.trial

    @property
    def is_broken(self) -> bool:
        trial = self.last_begun
        return bool(trial and (trial.phase is Phase.FAILED or trial.is_reverting))

    def has(self, text: str) -> bool:
        return self.source == text and not self.is_broken

    def has_settings_of(self, text: str) -> bool:
        """Releases lay a site's file out differently. Its first line has a digest of the named files."""
        if self.source == text:
            return True
        if not self.source or self.source.partition("\n")[0] != text.partition("\n")[0]:
            return False
        try:
            return parse_toml(self.source) == parse_toml(text)
        except ValueError:  # a program has sent a record with a text of its own
            return False


class Supply(NamedTuple):
    """The site's file of a revision, once known, and what is still `lacking` to apply it."""

    text: str = ""
    lacking: str = ""
    is_fault: bool = False


class Decision(NamedTuple):
    state: SiteState
    reason: str = ""
    action: Action = Action.WITHDRAW
    needs_turn: bool = False


def trial_id(rollout: Rollout, revision: Revision) -> str:
    return f"{rollout.id}/{revision.number}/{revision.id}/{rollout.attempt}"


def has_passed(rollout: Rollout, revision: Revision, trial: Trial | None) -> bool:
    prefix = trial_id(rollout, revision).removesuffix(rollout.attempt)
    return bool(trial and trial.phase is Phase.HEALTHY and trial.revision.startswith(prefix))


def namesake(name: str, site: str) -> str:
    return f"another VE is called {name}; luc apply --adopt takes it over, or luc rename {site}/{name} NEW"


def kept(name: str, site: str) -> str:
    return f"no longer selected; luc rm {site}/{name} deletes its VE"


def decide(rollout: Rollout, copy: Copy, supply: Supply, turn: Turn) -> Decision:
    """For a selected site."""
    if decision := _by_trial(rollout, copy) or _by_copy(rollout, copy, supply):
        return decision
    if supply.is_fault:
        return Decision(SiteState.BLOCKED, supply.lacking)
    is_new = copy.source is None and not copy.report.revision and copy.site not in rollout.waves.order
    has_fallback = rollout.previous and not rollout.previous.has_failed
    meanwhile = Action.SUBMIT_PREVIOUS if is_new and has_fallback and turn.is_long else Action.WITHDRAW
    if supply.lacking:
        return Decision(SiteState.FETCHING, supply.lacking, meanwhile, needs_turn=True)
    if turn.wait:
        return Decision(SiteState.WAITING, turn.wait, meanwhile, needs_turn=True)
    trial = copy.trial
    if not (trial and trial.is_waiting and trial.reason):
        return Decision(SiteState.APPLYING, "", Action.SUBMIT, needs_turn=True)
    state = SiteState.BLOCKED if trial.phase is Phase.BLOCKED else SiteState.SCHEDULED
    return Decision(state, trial.reason, Action.SUBMIT, needs_turn=True)


def _by_trial(rollout: Rollout, copy: Copy) -> Decision | None:
    if (trial := copy.trial) is None:
        return None
    last = copy.last_begun
    if rollout.undone and copy.source and not copy.is_namesake and last and _is_to_undo(rollout, last):
        return Decision(SiteState.APPLYING, Phase.UNDOING, Action.UNDO)
    reason = ": ".join(filter(None, (trial.phase, trial.reason)))
    if trial.has_failed and trial.revision == trial_id(rollout, rollout.current):
        return Decision(SiteState.FAILED, reason)
    if trial.is_active and not (trial.is_reverting and trial.error):  # a new change may repair that
        return Decision(SiteState.APPLYING, reason)
    return None


def _is_to_undo(rollout: Rollout, trial: Trial) -> bool:
    is_in_effect = trial.phase in (Phase.APPLYING, Phase.CHECKING, Phase.HEALTHY)
    of_rollout, number, *_ = trial.revision.split("/")
    return is_in_effect and of_rollout == rollout.id and int(number) > rollout.current.number


def _by_copy(rollout: Rollout, copy: Copy, supply: Supply) -> Decision | None:
    """A local change lasts until the next revision, and a removal until a plan has shown the new VE."""
    report, is_tested = copy.report, has_passed(rollout, rollout.current, copy.trial)
    had_it = is_tested or (report.revision_id == rollout.current.id and not copy.is_broken)
    if copy.is_namesake and (had_it or copy.site not in rollout.adopted):
        return Decision(SiteState.BLOCKED, namesake(rollout.name, copy.site))
    if copy.gone:
        return Decision(SiteState.LEFT, copy.gone)
    if copy.source is None and (had_it or (report.revision and copy.site not in rollout.waves.order)):
        return Decision(SiteState.LEFT, "its VE was removed; luc apply creates it again")
    if copy.source is None and not {*copy.replacement} <= {*rollout.replacements}:
        why = (
            "the site was replaced: bring its VE back from a copy or a backup, or luc apply creates a new one"
        )
        return Decision(SiteState.BLOCKED, why)
    if supply.text and copy.has(supply.text):
        return Decision(SiteState.DONE)
    if had_it:
        is_changed = supply.text and not copy.has_settings_of(supply.text)
        return Decision(SiteState.DONE, "changed in the site; luc apply resets it" if is_changed else "")
    return None
