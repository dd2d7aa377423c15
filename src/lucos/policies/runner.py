"""Runs a policy and validates its answers. Agents and the simulator share this module."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from math import inf

import msgspec

from lucos.common.errors import InputError, LucError
from lucos.common.plain import one_line
from lucos.common.texts import suggestion
from lucos.policies.process import PolicyProcess
from lucos.policies.protocol import Answer
from lucos.policies.settings import OwnPolicySettings
from lucos.policies.source import read_policy, version_of
from lucos.policies.state import State
from lucos.policies.verdict import Verdict

RETRY_S = 60.0
"""The delay before a failed policy is restarted, unless its files change."""
_ERROR_CHARACTERS_MAX = 600


class PolicyRunner:
    """Rereads the policy's files for each decision. Reuses its process until the code changes or fails.

    A `live` policy must belong to the administrator, and is sandboxed. `printed` receives its output.
    """

    def __init__(
        self,
        name: str,
        settings: OwnPolicySettings,
        printed: Callable[[str], object],
        *,
        live: bool,
        seed: int | None = None,
    ) -> None:
        self._name = name
        self._settings = settings
        self._printed = printed
        self._live = live
        self._seed = seed
        self._process: PolicyProcess | None = None
        self._failure = Verdict()
        self._failed_s = -inf

    def ask(self, state: State | None, time_s: float) -> Verdict:
        """Get a validated decision. This call blocks. Without a state, the policy is only loaded."""
        try:
            source, table = read_policy(self._name, self._settings, live=self._live)
        except LucError as error:
            self.close()
            return Verdict(error=error.in_full)
        version = version_of(source, table)
        if version == self._failure.version and 0.0 <= time_s - self._failed_s < RETRY_S:
            return self._failure
        if self._process is not None and self._process.source != source:
            self.close()
        confined = self._live and os.geteuid() == 0
        try:
            self._process = self._process or PolicyProcess(
                source, self._settings, confined=confined, seed=self._seed
            )
        except OSError as error:
            return Verdict(error=f"its process cannot start: {error}", version=version)
        answer, text = self._process.ask(state and msgspec.structs.replace(state, time_s=time_s, table=table))
        if text:
            self._printed(text)
        try:
            return _validated(answer, state or State(), version)
        except InputError as error:
            self.close()
            words = one_line(": ".join(filter(None, (answer.at, error.message)))[:_ERROR_CHARACTERS_MAX])
            self._failure, self._failed_s = Verdict(error=words, version=version), time_s
            return self._failure

    def kill(self) -> None:
        """Kill the policy's process, so that a running `ask` returns. Thread-safe."""
        if process := self._process:
            process.kill()

    def close(self) -> None:
        if process := self._process:
            self._process = None
            process.close()


def try_policy(name: str, settings: OwnPolicySettings) -> Verdict:
    """Load a policy as an agent does, and ask it nothing."""
    runner = PolicyRunner(name, settings, lambda _: None, live=True)
    try:
        return runner.ask(None, 0.0)
    finally:
        runner.close()


def _validated(answer: Answer, state: State, version: str) -> Verdict:
    """Validate an answer and expand its sites to hosts. Raises `InputError` if it is invalid."""
    if answer.error:
        raise InputError(answer.error)
    named: dict[str, list[str]] = {}
    for host in state.hosts:
        named.setdefault(host.site, []).append(host.name)
    named |= {host.name: [host.name] for host in state.hosts}
    for words in _unknown_names(answer, state, named):
        raise InputError(words)
    hosts = {
        place: tuple(sorted({host for name in place for host in named[name]}))
        for place in set(answer.places.values())
    }
    places = {vm: hosts[place] for vm, place in answer.places.items()}
    return Verdict(tuple(dict.fromkeys(answer.run)), places, version=version)


def _unknown_names(answer: Answer, state: State, named: dict[str, list[str]]) -> Iterator[str]:
    jobs, vms = {job.name for job in state.jobs}, {vm.name for vm in state.vms}
    for job in answer.run:
        if job not in jobs:
            yield f"run names {job[:80]!r}, which is not in state.jobs{suggestion(job, jobs)}"
    for vm, place in answer.places.items():
        if vm not in vms:
            yield f"places names {vm[:80]!r}, which is not in state.vms{suggestion(vm, vms)}"
        if not place:
            yield f"the place of {vm} is an empty list"
        for name in place:
            if name not in named:
                words = f"{name[:80]!r} is no host or site in state.hosts{suggestion(name, named)}"
                yield f"the place of {vm}: {words}"
