"""Three autonomous sites of stock servers as the backend of the federated history.

Each fault begins during a command and ends before the next, so no site is recovered or promoted.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from campaign import ServersGround
from machines import NETWORK
from routers import LINE_MBIT

from lucos.api import requests
from lucos.api.answers import VmRow
from lucos.api.client import Client
from lucos.common.errors import LucError
from lucos.environments.durability import volumes_of
from lucos.environments.name_lookup import ve_of
from lucos.environments.records.moves import MOVES
from lucos.environments.records.standbys import STANDBYS
from lucos.environments.records.ves import VES
from lucos.lab.processes import PATIENCE_S
from lucos.model import Event, VirtualEnvironment, VmSpec
from lucos.model.vm.durability import REPLICATED
from lucos.simulator.campaign import Kind
from servers import Servers
from support.history.draws import Answer, Command
from support.history.exclusions import NOT_IN_SITES
from support.history.model import STOPPED, State, Vm
from support.history.observation import add_to_layout, as_one_cluster, recorded_state, values_of
from support.history.refusals import Refusal
from support.history.server_records import read_records
from support.history.site_draws import Layout, names_in
from support.history.stock_servers import SCALE, ServersBackend, delete_remains

SITES = {"hq": ("h1", "h2", "h3"), "depot": ("h4",), "shop": ("h5",)}
CRASHING = ("h2", "h3")
"""Faults end processes only on these hosts, so the others keep whatever they leak."""
RESIDENTS = {"books.db": "h2", "till.db": "h5"}
"""These VMs keep writing, and no history draws them. Between two histories they are on these hosts."""
HEALTHY_STEPS, FAULT_SHARE, FAULT_LENGTHS_S = 6, 0.5, (2.0, 15.0, 45.0)

DISKS_KILLED, SITE_CUT, NEW_ADDRESS, NAT_RESET = "disks-killed", "site-cut", "new-address", "nat-reset"
WAN_FAULTS = {SITE_CUT: (*SITES,), NEW_ADDRESS: ("shop",), NAT_RESET: ("shop",)}
CUTS = WAN_FAULTS | dict.fromkeys((Kind.HOST_CUT, Kind.ONEWAY_CUT), SITES["hq"])
CRASHES = dict.fromkeys(
    (Kind.HOST_KILLED, Kind.AGENT_KILLED, Kind.REGISTRY_KILLED, Kind.LIBVIRTD_KILLED, DISKS_KILLED), CRASHING
)
Attempt = Callable[[str], AbstractContextManager[object]]
Faults = dict[str, tuple[str, ...]]
"""The possible targets of each kind of fault."""


class SitesBackend(ServersBackend):
    """The model is compared until the first fault, and the data always. `until_s` is monotonic time."""

    scale, unsupported, sites = SCALE._replace(link_mbit=LINE_MBIT, data_mib=2), NOT_IN_SITES, (*SITES,)

    def __init__(
        self, seed: int, servers: Servers, counts: Counter[str], faults: Faults, until_s: float
    ) -> None:
        super().__init__(seed, servers, counts)
        self.layout = Layout([*SITES])
        self._faults, self._until_s, self._steps = faults, until_s, 0
        self._tokens: list[str] = []
        self._lossy: set[str] = set()  # volumes whose VE file lets a failover take them back in time

    def ask(self, request: requests.Request[Any], site: str = "") -> Any:
        """By default, in the site that has the request's object."""
        homes = (home for name in names_in(request) for home in self.layout.places.get(name, ()))
        return self._servers.client(SITES[site or next(homes, "hq")][0]).call(request)

    # --- Commands -------------------------------------------------------------------------------------

    def perform(self, commands: Sequence[Command], delay_s: float) -> list[Answer]:
        answers = super().perform(commands, delay_s)
        for command, answer in zip(commands, answers, strict=True):
            if "internal error" in answer.error:
                self.fail("a handler", answer.error)
            if not (answer.ok or self.healthy):  # it may have had its effect
                self._forget_marks(*command.back)
                if isinstance(command.request, requests.Rename):
                    self._follow(command, None, alone=False)
            match command.request:
                case requests.CreateToken(name=name) if answer.ok:
                    self._tokens.append(name)
                case requests.RemoveToken(name=name):
                    self._tokens.remove(name)
                case requests.Migrate(node=target) if answer.ok and target in SITES:
                    self.counts["migrations between sites"] += 1
        if not self.healthy:
            self.settle()
        return answers

    def _client(self, command: Command) -> Client:
        return self._servers.client(self._random.choice(SITES[command.typed_in]))

    def _call(self, client: Client, command: Command, running_id: str) -> Answer:
        """No deletion finds its VE by a search, and a removed name keeps meaning its last site."""
        self.note(f"in {command.typed_in}:")
        answer = super()._call(client, command, running_id)
        needs_site = "if you mean that" in answer.error or Refusal.UNKNOWN.explains(answer.error)
        if needs_site and command.typed_in != command.site:
            client.site = command.site
            return super()._call(client, command, running_id)
        return answer

    def _forget_marks(self, *volumes: str) -> None:
        self._marks = {name: mark for name, mark in self._marks.items() if name not in volumes}

    def between_steps(self) -> bool:
        self._steps += 1
        return super().between_steps() and time.monotonic() < self._until_s

    def _check_ledger(self) -> None:
        """The soak reports each entry once. Here, it would fail all later histories too."""

    # --- Faults ---------------------------------------------------------------------------------------

    def _interrupt(self, calls: list[Future[Answer]]) -> None:
        random = self._random
        if self._steps <= HEALTHY_STEPS or random.random() > FAULT_SHARE:
            return
        kinds = random.sample([*self._faults], len(self._faults))
        kind = min(kinds, key=lambda it: self.counts[f"fault {it}"])
        target, length_s = random.choice(self._faults[kind]), random.choice(FAULT_LENGTHS_S)
        wait(calls, random.random() * random.choice((1.0, 10.0)))
        self.note(f"! {kind} of {target} for {length_s:g} s")
        self.counts[f"fault {kind}"] += 1
        self.healthy = False
        if kind not in WAN_FAULTS:
            self._forget_marks(*self._lossy)
        if heal := self._inflict(kind, target):
            time.sleep(length_s)
            heal()
        if target in CRASHING:
            self._wait(partial(log_in, self._servers, target))

    def _inflict(self, kind: str, target: str) -> Callable[[], None] | None:
        """Returns what ends the fault, unless it ends by itself."""
        bed, router = self._servers.bed, self._servers.bed.router("shop")
        if isinstance(kind, Kind):
            return ServersGround(self._servers).inflict(kind, target)
        if kind == SITE_CUT and target == "shop":
            router.plug(False)
            return partial(router.plug, True)
        if kind == SITE_CUT:
            bed.partition([*SITES[target]])
            return bed.heal
        if kind == NEW_ADDRESS:
            router.readdress(f"{NETWORK}.{self._random.randrange(150, 250)}")
        elif kind == NAT_RESET:
            router.forget()
        else:
            self._servers.machines[target].sh("systemctl kill --kill-whom=main --signal=KILL luc-disks")
        return None

    def _wait(self, trouble: Callable[[], object]) -> None:
        deadline_s = time.monotonic() + 2 * PATIENCE_S
        while True:
            try:
                if not (found := trouble()):
                    return
            except LucError as error:
                found = error.in_full
            if time.monotonic() > deadline_s:
                self.fail("the recovery", str(found))
            time.sleep(3.0)

    def settle(self) -> None:
        """Wait until the sites have got over a fault, without any command."""
        since_s, ledger = time.time(), self._servers.observer.ledger
        for site in SITES:
            self._wait(partial(self._unsettled, site))
        self._wait(lambda: [vm for vm in RESIDENTS if not (it := ledger.latest(vm)) or it.last_s < since_s])

    def _unsettled(self, site: str) -> object:
        records = self._records(site)
        return (
            {*SITES[site]} - {it.name for it in self.ask(requests.Nodes(), site) if it.status == "alive"}
            or [it.error for it in self.ask(requests.SiteLs(), site) if it.error]
            or values_of(records, MOVES)
            or [it for it in values_of(records, VES) if it.renaming or it.ending or not it.settled]
            or [it for it in self.ask(requests.Ps(), site) if it.trouble]
        )

    # --- The state ------------------------------------------------------------------------------------

    def _records(self, site: str) -> Any:
        return read_records(self._servers.machines[SITES[site][0]])

    def observe(self) -> tuple[State, list[Event]]:
        self.layout, self._lossy = Layout([*SITES], "hq", tokens=self._tokens), set()
        self._state = as_one_cluster([self._observe_site(site) for site in SITES])
        return self._state, [event for hosts in SITES.values() for event in self._new_events(hosts[0])]

    def _observe_site(self, site: str) -> State:
        records, rows = self._records(site), {it.id: it for it in self.ask(requests.Ps(), site)}
        state = recorded_state(records, partial(_vm, rows))
        state.hosts = [*SITES[site]]
        state.drained = {it.name: it.draining for it in self.ask(requests.Nodes(), site)}
        for vm in RESIDENTS:
            state.remove(vm)
            state.tags.pop(ve_of(vm), None)
        state.trash = {key: name for key, name in state.trash.items() if name not in RESIDENTS}
        add_to_layout(self.layout, site, state, records)
        self._note_serials(records)
        for ve in values_of(records, VES):
            if any(it.leased and it.durability != REPLICATED for it in ve.vms):
                self._lossy.update(volumes_of(ve.vms))
        return state

    def clear(self, attempt: Attempt = nullcontext) -> None:
        """Return to the state in which resources are measured: only the residents are left."""
        self.observe()
        self._lift_limits()
        for ve in (*self._state.ves, *self._state.unknown):
            with attempt(f"the removal of {ve}"):
                self.ask(requests.Delete(ve))
        for site in SITES:
            with attempt(f"the cleanup of {site}"):
                self._clear_site(site)
        for token in self.ask(requests.Tokens()):
            if token.name.startswith("admin-"):
                self.ask(requests.RemoveToken(token.name))
        for vm, host in RESIDENTS.items():
            if self._servers.where(host)[vm] != host:
                self._servers.luc(host, "migrate", vm, host)

    def _clear_site(self, site: str) -> None:
        ask = partial(self.ask, site=site)
        for disk in ask(requests.Disks()):
            ask(requests.DeleteDisk(disk.name))
        for copy in values_of(self._records(site), STANDBYS):
            if copy.ve.name not in map(ve_of, RESIDENTS):
                ask(requests.ProtectVe(copy.ve.name, copy.site, undo=True))
        delete_remains(ask)


def _vm(rows: dict[str, VmRow], ve: VirtualEnvironment, spec: VmSpec) -> Vm:
    row = rows.get(spec.id)
    if row is None or row.state in (STOPPED, "stopped", "killed", "lost"):
        return Vm.of(ve, spec, STOPPED, "")
    return Vm.of(ve, spec, row.state, row.node)


def log_in(servers: Servers, host: str) -> None:
    servers.client(host).call(requests.SiteLogin((servers.bed.folder / "token").read_text()))
