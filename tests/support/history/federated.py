"""One to five simulated autonomous sites as the backend of a history."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from lucos.api import requests
from lucos.api.requests.web import VALID_MAX_S
from lucos.api.web import Role
from lucos.backups.control import service
from lucos.common.errors import LucError
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.moves import MOVES
from lucos.environments.records.spans import SPANS
from lucos.environments.rename.intent import RENAMES, Phase
from lucos.hypervisors.simulated.host import FleetSettings
from lucos.model import Event, Resources
from lucos.model.vm.data_disk import OF_DISK
from lucos.simulator.cells import SimulatedCell
from lucos.simulator.invariants.sites import SiteInvariants
from lucos.simulator.platform import HostPlan, Platform, SitePlan
from support.history.backups import BackupService
from support.history.draws import TARGET, Answer, Command, Operation
from support.history.exclusions import NOT_IN_SITES, NOT_SIMULATED
from support.history.hosts import Hosts
from support.history.model import State
from support.history.observation import Observer, add_to_layout, as_one_cluster, values_in
from support.history.operations import DRAWS
from support.history.refusals import Refusal
from support.history.runner import History
from support.history.scale import Scale
from support.history.site_agents import SiteAgent, federated, jump_wall_clock
from support.history.site_checks import CONTACT_S, AllVolumes, SingleRuns, Takeover
from support.history.site_draws import SITE_DRAWS, Layout, SiteDraw, names_in
from support.images.simulated_backups import at_once

SITES = ("hq", "lyon", "nice", "metz", "pau")
STEPS = (DRAWS | SITE_DRAWS,) * 16
SCALES = (Scale(1000, 96, 1, 100), Scale(20, 96, 1, 20))
PATIENCE_S, SETTLE_S, LOST_AFTER_S, LONG_CUT_S = 900.0, 90.0, 90.0, 60 * 86400.0
REDEFINING = (
    *(requests.Run, requests.Apply, requests.Delete, requests.Rename, requests.Restore, requests.Undo),
    *(requests.Launch, requests.Clone, requests.RestoreBackup, requests.RecoverSite, requests.DropSite),
)
"""These may add or remove VMs."""


class FederatedBackend(Hosts):
    """A third of the seeds have no fault, a third only faults of the WAN, and a third also those of hosts.

    A cut excuses no command that is typed in the only site that it concerns.
    """

    unsupported = NOT_SIMULATED | NOT_IN_SITES
    test_file, write_s = "test_federated_histories.py", 10.0

    def __init__(self, seed: int, stack: ExitStack, sizes: dict[str, int] | None = None) -> None:
        random = Random(f"{seed}/sites")
        self._sizes = sizes or {
            site: random.choice((1, 1, 2, 3)) for site in SITES[: random.choice((1, 2, 2, 3, 3, 4, 5))]
        }
        self.sites, self.scale = [*self._sizes], random.choice(SCALES)
        fleet = FleetSettings(disks_stay=True, link_mibps=self.scale.link_mibps)
        super().__init__(seed, 0, Resources(800.0, 4096.0), fleet, None)
        self._cells = {cell.name: cell for cell in self.luc.cells}
        self._outages: dict[str, str] = {}  # the kind, by site
        self._cut_hosts: set[str] = set()
        self._cut_s = -inf  # the end of the last fault of the WAN
        self._is_disturbed = self._has_targets = self._is_promoted = self._is_over = False
        self._homes: dict[str, set[str]] = {}  # the sites in which each VM may be
        self._unsettled: set[str] = set()  # VEs whose last redefinition may still take effect
        self._renames: set[int] = set()
        self._removed: set[str] = set()  # VEs and VMs
        self._tokens: dict[str, str] = {}
        self._revoked: list[str] = []
        self._events: list[Event] = []
        self._observer, self.layout = Observer(self.luc, self.fail), Layout(self.sites)
        self._folder = Path(stack.enter_context(TemporaryDirectory(dir="/dev/shm")))
        self._start(stack, [site for site in self.sites[1:] if random.random() < 0.5])

    def _platform(self, _count: int, capacity: Resources, link_mibps: float) -> Platform:
        sites = (site for site, size in self._sizes.items() for _ in range(size))
        hosts = tuple(HostPlan(f"h{n}", it, capacity, link_mibps=link_mibps) for n, it in enumerate(sites, 1))
        plans = tuple(SitePlan(site, autonomous=True) for site in self.sites)
        return Platform(plans, hosts, between_rtt_ms=30.0, registry="voters")

    def _invariants(self) -> AllVolumes:
        self._runs = SingleRuns(self.luc, self._in_contact, self.fail)
        SiteInvariants(self.luc, self.sites, lambda law, text: law == 12 and self.fail(law, text))
        return AllVolumes(self.luc, self._runs, self.fail)

    def _start(self, stack: ExitStack, hidden: list[str]) -> None:
        self.note(
            f"{ {site: cell.names for site, cell in self._cells.items()} }, hidden: {hidden}, {self.scale}"
        )
        self.backups = {
            site: BackupService(it, self.scale.link_mibps) for site, it in self.invariants.items()
        }

        def ask_service(agent: SiteAgent, *arguments: Any) -> Any:
            return self.backups[agent.cell.name].ask(agent, *arguments)

        stack.enter_context(patch.multiple(service, in_thread=at_once, ask_service=ask_service))
        for cell in self.luc.cells:
            cell.registry.on_write.append(partial(self._written, cell))
        self.federation = stack.enter_context(federated(self.luc, hidden))
        self.pass_time(45.0)
        first = requests.CreateToken("admin", Role.GOVERN, valid_s=VALID_MAX_S)
        self._tokens["admin"] = self.federation.run(self.federation.agents["h1"].submit(first)).secret
        self.pass_time(30.0)

    @property
    def healthy(self) -> bool:
        return self.invariants.troubled_s == -inf and not self._is_disturbed

    def _hear(self, event: Event) -> None:
        super()._hear(event)
        self._events.append(event)

    def _written(self, cell: SimulatedCell, key: str) -> None:
        if RENAMES.owns(key) and (record := cell.registry.records.get(key)):
            intent = RENAMES.value(record)
            if intent.phase is Phase.MOVING and intent.id not in self._renames:
                self._renames.add(intent.id)
                self.invariants[cell.name].rename(intent.names.vm)
                if takeover := self._runs.takeovers.pop((cell.name, intent.names.old_ve), None):
                    self._runs.takeovers[cell.name, intent.names.new_ve] = takeover

    def pass_time(self, duration_s: float) -> None:
        self.federation.run(asyncio.sleep(duration_s))
        self.check()

    # --- Faults ---------------------------------------------------------------------------------------

    def between_steps(self) -> bool:
        chance = self.random.random
        self.pass_time(self.random.choice((0.0, 0.0, 0.5, 6.0, 20.0)))
        self.write(0.8)
        for site in [*self._outages]:
            if chance() < 0.25:
                self._ease_outage(site)
        if self.seed % 3 and self._homes and chance() < 0.25:
            self.pass_time(15.0)  # for the first standby copy
            if self._begin_outage():
                self.pass_time(self.random.choice((0.0, LOST_AFTER_S, LOST_AFTER_S)))
        if self.seed % 3 == 2 and chance() < 0.12:
            self._host_fault()
        self._remove_stopped_twins()
        return True

    def _host_fault(self) -> None:
        host = self.random.choice(self.members)
        if self._outages.get(self.fleet.host(host).site) != "off":
            self.fault(host, self.random.choice(("off", "off", "cut", "upgrade")))

    def _begin_outage(self, site: str = "") -> bool:
        used = [site for vm in sorted(self._homes) for site in sorted(self._homes[vm])]
        site = site or self.random.choice([*self.sites, *used, *used])
        if site in self._outages or len(self._outages) >= len(self.sites) // 2:
            return False
        kinds = ("cut", "cut", "cut", "deaf", "mute", "router", *["off"] * 3 * (self.seed % 3 - 1))
        self.set_outage(site, self.random.choice(kinds))
        return True

    def _ease_outage(self, site: str) -> None:
        """A site often returns after 60 days, or in one direction only."""
        if self.random.random() < 0.4:
            self.note("! 60 days pass")
            self.counts["cuts of 60 days"] += 1
            jump_wall_clock(LONG_CUT_S)
            self.pass_time(20.0)
        is_whole = self._outages[site] in ("cut", "off")
        self.set_outage(site, self.random.choice(("", "deaf", "mute")) if is_whole else "")
        if any(lost == site for lost, _ in self._runs.takeovers):
            self.pass_time(CONTACT_S + 10.0)

    def set_outage(self, site: str, kind: str) -> None:
        """No site can call one that is `deaf`. A `mute` site can call none. A `router` resets at once."""
        self.note(f"! {site}: {kind or 'back'}")
        self.counts[f"site {kind or 'back'}"] += 1
        hosts = self._cells[site].names
        if self._outages.pop(site, "") == "off":
            for name in (name for host in hosts if (name := f"{host} is off") in self.troubles):
                self.mend(name)
        if kind == "router":
            self.federation.wan.reset_router(site)
        elif kind:
            self._outages[site] = kind
        for host in hosts if kind == "off" else ():
            self.fault(host, "off", 1e9)
        self._cut_s = inf if self._outages else self.simulation.now_s
        self._apply_cuts()

    def _cut(self, host: str) -> None:
        self.note(f"!   it is {host}")
        self._cut_hosts.add(host)
        self._apply_cuts()

    def _heal(self) -> None:
        self._cut_hosts.clear()
        self._apply_cuts()

    def _apply_cuts(self) -> None:
        kind_of = self._outages.get
        pairs = ((caller, target) for caller in self.sites for target in self.sites if caller != target)
        self.federation.wan.one_way = {
            (a, b) for a, b in pairs if kind_of(a) == "mute" or kind_of(b) == "deaf"
        }
        with self.simulation.network.one_change():
            self.luc.heal()
            for site in (site for site in self.sites if kind_of(site) == "cut"):
                self.luc.cut(self._cells[site].names)
            for host in self._cut_hosts:
                self.luc.cut([host])
        for cell in self.luc.cells:
            cell.storage.disks.poll()

    def _in_contact(self, one: str, other: str) -> bool:
        return not self.troubles and (self._calls(one, other) or self._calls(other, one))

    def _calls(self, caller: str, target: str) -> bool:
        def dials(a: str, b: str) -> bool:
            return "cut" not in map(self._outages.get, (a, b)) and self.federation.wan.admits(a, b)

        relays = [site for site in self.sites if site not in self.federation.wan.hidden]
        is_relayed = target not in relays and any(dials(caller, it) and dials(target, it) for it in relays)
        return dials(caller, target) or (is_relayed and (caller, target) not in self.federation.wan.one_way)

    def _remove_stopped_twins(self) -> None:
        for (site, ve), takeover in [*self._runs.takeovers.items()]:
            if takeover.certain and takeover.contact_s >= CONTACT_S and not self._outages:
                self.counts["twins that were stopped"] += 1
                disks = _lost_disks(self._state_of(site), ve, takeover)
                for request in (requests.Delete(ve), *map(requests.DeleteDisk, disks)):
                    self.federation.run(self._type(Command(request, site=site, typed_in=site), [], only=site))
                if ve not in self._state_of(site).tags:
                    del self._runs.takeovers[site, ve]

    # --- Commands -------------------------------------------------------------------------------------

    async def _logged_in(self, site: str) -> SiteAgent:
        """The user tries the newest token first. A site that is cut off may know only a revoked one."""
        agents = [it for host in self._cells[site].names if (it := self.federation.agents.get(host))]
        if not agents:
            raise LucError("no agent runs")
        agent = self.random.choice(agents)
        for secret in reversed([*self._revoked, *self._tokens.values()]) if len(self.sites) > 1 else ():
            with suppress(LucError):
                await agent.submit(requests.SiteLogin(secret))
                break
        return agent

    def ask(self, request: requests.Request[Any], site: str = SITES[0]) -> Any:
        return self.federation.run(self.federation.run(self._logged_in(site)).submit(request))

    def perform(self, commands: Sequence[Command], delay_s: float) -> list[Answer]:
        async def overlap() -> list[Answer]:
            tasks, ids = [], ["none"]
            for command in commands:
                if tasks:
                    await asyncio.wait(tasks, timeout=delay_s)
                tasks.append(asyncio.create_task(self._type(command, ids)))
            return await asyncio.gather(*tasks)

        for command in commands:
            self._prepare(command)
        began_s, answers = self.simulation.now_s, self.federation.run(overlap())
        self.check()
        for command, answer in zip(commands, answers, strict=True):
            if not answer.ok and began_s < self._cut_s + SETTLE_S and not self._is_local(command):
                self._is_disturbed = True
            self._follow_up(command, answer, overlapped=len(commands) > 1)
        return answers

    async def _type(self, command: Command, ids: list[str], only: str = "") -> Answer:
        request = command.request
        if isinstance(request, requests.CancelOperation):
            request = requests.CancelOperation(ids[-1])
        self.note(f"{command.typed_in}$ {command}")
        try:
            async with asyncio.timeout(PATIENCE_S):
                agent = await self._logged_in(command.typed_in)
                answer = Answer.of(await agent.submit(request, only, ids.append))
        except LucError as refusal:
            answer = Answer(error=refusal.in_full)
        except TimeoutError:
            answer = Answer(error="Ctrl-C")
        self.note(f"    {request.op}: {answer.error or 'done'}")
        if not only and command.typed_in != command.site and self._needs_site(request, answer.error):
            return await self._type(command, ids, only=command.site)
        return answer

    def _needs_site(self, request: requests.Request[Any], error: str) -> bool:
        """No deletion finds its VE by a search, and a removed name keeps meaning its last site."""
        is_reused = not self._removed.isdisjoint(names_in(request))
        return "if you mean that" in error or (is_reused and Refusal.UNKNOWN.explains(error))

    def _is_local(self, command: Command) -> bool:
        request, places = command.request, self.layout.places
        if type(request) in SITE_DRAWS or "sites =" in str(command):
            return False
        return {site for name in names_in(request) for site in places.get(name, ())} == {command.typed_in}

    def _target_site(self, request: requests.Request[Any]) -> str:
        return request.node if isinstance(request, requests.Migrate) and request.node in self.sites else ""

    def _prepare(self, command: Command) -> None:
        request, volumes = command.request, self.invariants[command.site]
        volumes.allow(command.back)
        match request:
            case _ if not self._has_targets and re.search("backup|schedule|prune", request.op):
                self._has_targets = True
                for site in self.sites:
                    with suppress(LucError):
                        self.ask(requests.AddTarget(TARGET, str(self._folder / site)), site)
            case requests.Discard(id=volume_id):
                volumes.delete([volume_id] if volume_id else self._state_of(command.site).trash)
            case requests.RevertDisk(disk=name) if lineage := volumes.lineages.get(name + OF_DISK):
                volumes.give_up(volumes.writes_of(lineage, filter(None, [lineage.current])))
        if lost := _lost_by(request):
            self._is_disturbed = True
            self._runs.takeovers[lost] = self._last_takeover = Takeover(command.site, command.back)
        if (target := self._target_site(request)) and self.seed % 3 and self.random.random() < 0.4:
            fault = partial(self._begin_outage, self.random.choice((command.site, target)))
            delay_s = self.random.random() * self.random.choice((2.0, 6.0, 2 * self.scale.transfer_s))
            self.simulation.schedule(delay_s, lambda: self._is_over or fault())

    def _follow_up(self, command: Command, answer: Answer, *, overlapped: bool) -> None:
        request = command.request
        if "internal error" in answer.error:
            self.fail("a handler", answer.error)
        if answer.ok:
            self.invariants[command.site].done(command.back)
            self.counts["done by name from another site"] += command.typed_in != command.site
            self.counts["done in a cut"] += command.typed_in in self._outages
        if isinstance(request, REDEFINING):
            names = {*names_in(request)}
            self._homes = {vm: sites for vm, sites in self._homes.items() if ve_of(vm) not in names}
            self._unsettled = (
                self._unsettled - names if answer.ok or self.healthy else self._unsettled | names
            )
        if target := self._target_site(request):
            self.counts["moves"] += answer.ok
            for vm in (vm for vm in self._homes if request.vm in (vm, ve_of(vm))):
                if answer.ok and not overlapped:
                    self._homes[vm] = {target}
                elif overlapped or not self.healthy:
                    self._homes[vm].add(target)
        if lost := _lost_by(request):
            self._after_takeover(lost, command.site, answer)
        match request:
            case requests.CreateToken(name=name) if answer.ok:
                self._tokens[name] = answer.result.secret
            case requests.RemoveToken(name=name) if answer.ok:
                self._revoked.append(self._tokens.pop(name))
            case requests.Delete(target=name) | requests.Rename(target=name):
                self._removed.add(name)
            case requests.PromoteSite():
                self._is_promoted = self._is_disturbed = True

    def _after_takeover(self, lost: tuple[str, str], by: str, answer: Answer) -> None:
        """A failed command may have had its effect."""
        (site, ve), cell = lost, self._cells[by]
        span = next((it for it in values_in(cell, SPANS) if it.ve.name == ve), None)
        if site not in span.members if span else ve in self._state_of(by).tags or answer.ok:
            self._last_takeover.certain = answer.ok
        else:  # its site may have renamed the VE meanwhile
            (lost,) = (key for key, it in self._runs.takeovers.items() if it is self._last_takeover)
            del self._runs.takeovers[lost]

    # --- The state ------------------------------------------------------------------------------------

    def _state_of(self, site: str) -> State:
        return self._observer.state(self._cells[site], self._cells[site].names, healthy=self.healthy)

    def observe(self) -> tuple[State, list[Event]]:
        """All sites as one cluster, without what other sites have taken over."""
        states, lost = [], self._runs.takeovers
        primary = next((it.sites.primary for it in reversed(self.federation.agents.values())), "")
        layout = self.layout = Layout(self.sites, primary, [*self._outages], [*self._tokens], lost=[*lost])
        for site, cell in self._cells.items():
            states.append(state := self._state_of(site))
            for ve in [it for it in state.tags if (site, it) in lost]:
                _hide(state, ve, lost[site, ve])
            add_to_layout(layout, site, state, cell.registry.records)
        whole = as_one_cluster(states)
        self._check_homes(whole)
        events, self._events = self._events, []
        return whole, events

    def _check_homes(self, state: State) -> None:
        """Each VM is in exactly one site, to which its user has sent it."""
        moving = {move.vm for cell in self.luc.cells for move in values_in(cell, MOVES)}
        for vm in sorted({*self._homes, *state.vms} - moving):
            sites = self.layout.places.get(vm, [])
            if ve_of(vm) not in self._unsettled:
                homes = self._homes.setdefault(vm, {*sites})
                if len(sites) != 1 or sites[0] not in homes:
                    self.fail("the model", f"{vm} is in {sites} instead of {' or '.join(sorted(homes))}")

    def end(self) -> None:
        """After all faults, the sites agree, and every VM starts with its last flushed block."""
        self._is_over = True
        for site in [*self._outages]:
            self.set_outage(site, "")
        while self.troubles:
            self.mend(next(iter(self.troubles)))
        self.pass_time(CONTACT_S + 10.0 if self.seed % 3 else 30.0)
        self._remove_stopped_twins()
        for ve in self.observe()[0].ves:
            site = self.layout.places[ve][0]
            self.perform([Command(requests.Start(ve), site=site, typed_in=site)], 0.0)
        if moves := [move for cell in self.luc.cells for move in values_in(cell, MOVES)]:
            self.fail("the end", f"{moves[0]} has not finished")
        if len(primaries := {agent.sites.primary for agent in self.federation.agents.values()}) > 1:
            self.fail("the end", f"{sorted(primaries)} are all primary")
        for secret in () if self._is_promoted else self._revoked:  # a promotion may lose changes, and says so
            for site in self.sites:
                with suppress(LucError):
                    self.ask(requests.SiteLogin(secret), site)
                    self.fail("the end", f"{site} accepts a revoked token")
        self.check()


def _lost_by(request: requests.Request[Any]) -> tuple[str, str] | None:
    match request:
        case requests.RecoverSite(site=site, ve=ve) | requests.DropSite(members=site, ve=ve, lost=True):
            return site, ve
    return None


def _lost_disks(state: State, ve: str, takeover: Takeover) -> list[str]:
    return [
        it for it, disk in state.disks.items() if ve_of(disk.vm) == ve or it + OF_DISK in takeover.volumes
    ]


def _hide(state: State, ve: str, takeover: Takeover) -> None:
    for name in _lost_disks(state, ve, takeover):
        del state.disks[name]
    state.checkpoints = {note: it for note, it in state.checkpoints.items() if it.ve != ve}
    state.remove(ve)
    del state.tags[ve]


class FederatedHistory(History):
    draw_class, draws = SiteDraw, DRAWS | SITE_DRAWS

    def __init__(self, seed: int, backend: FederatedBackend) -> None:
        super().__init__(seed, backend)
        self._draw.ask = lambda request: backend.ask(request, self._draw.home_of(request))

    def _drawn(self, operation: Operation) -> Command:
        draw = self._draw
        draw.layout, draw.here = self._backend.layout, draw.random.choice(self._backend.sites)
        if draw.running:
            draw.here = draw.running.typed_in if operation is requests.CancelOperation else draw.running.site
        return draw.routed(super()._drawn(operation))


def simulate_sites(
    seed: int, steps: Sequence[Collection[Operation]] = STEPS, sizes: dict[str, int] | None = None
) -> FederatedBackend:
    """Run the history of a seed. Raises `InvariantViolated`."""
    with ExitStack() as stack:
        backend = FederatedBackend(seed, stack, sizes)
        FederatedHistory(seed, backend).run(steps)
        backend.counts[f"histories with {len(backend.sites)} sites"] += 1
        backend.end()
    return backend


def simulate_shops(seed: int) -> FederatedBackend:
    """Sites of one host, and mostly operations between sites."""
    between = [*SITE_DRAWS, requests.Apply, requests.Stop, requests.Start, requests.Checkpoint]
    steps = [{requests.Run}] * 2 + [between] * 10
    return simulate_sites(seed, steps, dict.fromkeys(SITES[: 2 + seed % 2], 1))
