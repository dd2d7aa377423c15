"""The simulated Policy port: the same process as on a host, and its answers take no virtual time."""

from __future__ import annotations

import sys
from collections.abc import Callable

from msgspec.structs import replace

from lucos.actors.message import Message
from lucos.actors.policy import AskPolicy, PolicyAnswered
from lucos.actors.world import Actor, World
from lucos.common.errors import OperationFailed
from lucos.model.energy import WattsSource
from lucos.policies.runner import PolicyRunner
from lucos.policies.settings import OwnPolicySettings
from lucos.policies.state import State
from lucos.policies.verdict import Verdict

# Only hosts that run the policy have a process. There are several during a network partition.
PROCESSES_MAX = 4


class SimulatedPolicies:
    """The policy processes of a simulated cluster. `failure` is the policy's first error."""

    def __init__(
        self, name: str, settings: OwnPolicySettings, seed: int, watts: Callable[[str], float] = lambda _: 0.0
    ) -> None:
        self._watts = watts
        self.name = name
        self.failure = ""
        self._settings = settings
        self._seed = seed
        self._runners: dict[str, PolicyRunner] = {}  # least recently used first

    def ask(self, node: str, state: State, time_s: float) -> Verdict:
        runner = self._runners.pop(node, None)
        if runner is None:
            runner = PolicyRunner(self.name, self._settings, sys.stderr.write, live=False, seed=self._seed)
        self._runners[node] = runner
        if len(self._runners) > PROCESSES_MAX:
            self.forget(next(iter(self._runners)))
        hosts = tuple(
            replace(host, watts=watts, watts_source=WattsSource.MODEL.value)
            if (watts := self._watts(host.name))
            else host
            for host in state.hosts
        )
        verdict = runner.ask(replace(state, hosts=hosts), time_s)
        self.failure = self.failure or verdict.error
        return verdict

    def check(self) -> None:
        """Raises `OperationFailed` if the policy has failed: figures would then be those of the fallback."""
        if self.failure:
            raise OperationFailed(self.failure, hint=f"fix {self.name}, and run again")

    def forget(self, node: str) -> None:
        if runner := self._runners.pop(node, None):
            runner.close()

    def close(self) -> None:
        for node in list(self._runners):
            self.forget(node)


class SimulatedPolicy(Actor):
    """The port of one host. As on a host, the policy's instance does not outlive the agent."""

    def __init__(self, world: World, policies: SimulatedPolicies) -> None:
        super().__init__(world)
        self._policies = policies
        policies.forget(world.node)

    def receive(self, message: Message, sender: str) -> None:
        if isinstance(message, AskPolicy):
            verdict = self._policies.ask(self.world.node, message.state, self.world.now_s())
            self.world.send(sender, PolicyAnswered(message.call_id, verdict))
