"""The operations between autonomous sites, and the site at which any command is typed."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import ANY

from lucos.api import requests
from lucos.api.requests.web import VALID_MAX_S
from lucos.api.web import Role
from lucos.environments.name_lookup import ve_of
from lucos.environments.vefile.reader import parse_ve
from lucos.model.vefile import VeFile
from lucos.model.vm.data_disk import OF_DISK
from support.history import operations
from support.history.draws import COPY, VES, Command, Draw, Draws, NotNow, draws
from support.history.model import PAUSED, RUNNING, STOPPED, SUSPENDED, Checkpoint, State
from support.history.refusals import Refusal

BY_NAME = (
    *(requests.Stop, requests.Start, requests.Kill, requests.Reboot, requests.Pause, requests.Resume),
    *(requests.Suspend, requests.Delete, requests.Edit, requests.TagVe, requests.Migrate, requests.Exec),
    *(requests.Checkpoint, requests.Restore, requests.Forget, requests.Clone, requests.Rename),
    *(requests.RunBackup, requests.Info),
)
"""These find their VE from any site."""
SITE_DRAWS: Draws = {}


@dataclass
class Layout:
    """What the user knows of the sites.

    `places`: the sites of each VE, VM, data disk volume, checkpoint's note, host and id in the trash.
    `undoable`: the site that can undo the last command on a VE. `standby`: the site with a VE's copy.
    `declared`: the VEs that span sites by a file or command. `lost`: the sites and VEs that were taken over.
    `copied`: the volumes in a VE's standby copy. `moved`, `of_parts`: the notes of such checkpoints.
    """

    sites: list[str]
    primary: str = ""
    silent: list[str] = field(default_factory=list)
    tokens: list[str] = field(default_factory=list)
    places: dict[str, list[str]] = field(default_factory=dict)
    undoable: dict[str, str] = field(default_factory=dict)
    standby: dict[str, str] = field(default_factory=dict)
    declared: set[str] = field(default_factory=set)
    lost: Collection[tuple[str, str]] = ()
    copied: dict[str, Collection[str]] = field(default_factory=dict)
    moved: set[str] = field(default_factory=set)
    of_parts: set[str] = field(default_factory=set)

    def spans(self, ve: str) -> bool:
        return len(self.places.get(ve, ())) > 1


def names_in(request: requests.Request[Any]) -> Iterator[str]:
    """The objects that a request may name, as in `Layout.places`."""
    for name in request.__struct_fields__:
        value = getattr(request, name)
        if isinstance(value, VeFile):
            yield (ve := parse_ve(value.text)).name
            yield from (disk.kept for vm in ve.vms for disk in vm.disks)
        elif name == "edits":
            yield from (disk.name + OF_DISK for disk in value.disks or ())
        elif value and isinstance(value, str) and not (name == "node" and request.op == requests.Migrate.op):
            yield from (value, ve_of(value), value + OF_DISK)


class SiteDraw(Draw):
    """New objects are created in the site `here`."""

    layout: Layout
    here = ""

    def other_site(self, *than: str) -> str:
        return self.pick(site for site in self.layout.sites if site not in than)

    def file(self, ve: str) -> VeFile:
        text, layout = super().file(ve).text, self.layout
        sites, standby = layout.places[ve] if ve in layout.declared else [], layout.standby.get(ve)
        if ve not in layout.places and len(layout.sites) > 1:
            other = self.other_site(self.here)
            sites, standby = self.pick((([], ""), ([], other), ([self.here, other], "")))
        if standby:
            text = text.replace("[reliability]\n", f'[reliability]\nstandby = "every 1 min to {standby}"\n')
        if sites:
            text = text.replace("[ve]\n", f"[ve]\nsites = {sites}\n")
            text = text.replace('name = "y"\n', f'name = "y"\nsite = "{sites[-1]}"\n')
        return VeFile(text)

    def home_of(self, request: requests.Request[Any], back: Collection[str] = ()) -> str:
        """The site that has all objects of a request. Names thus stay unique among the sites."""
        layout, names = self.layout, [*names_in(request), *back]
        sites = [it for it in layout.sites if all(it in layout.places.get(name, [it]) for name in names)]
        sites = [it for it in sites if not any((it, ve_of(name)) in layout.lost for name in names)]
        if isinstance(request, requests.Undo):
            sites = [it for it in sites if it == layout.undoable[request.ve]]
        elif isinstance(request, requests.Run):
            sites = [it for it in sites if it == self.here]
        if not sites:
            raise NotNow
        return self.here if self.here in sites else sites[0]

    def routed(self, command: Command) -> Command:
        """Type it in its own site, or by its bare name in any site."""
        if command.site:
            return command
        request = command.request
        if isinstance(request, requests.Restore | requests.Forget) and self.layout.spans(request.ve):
            return self._on_parts(command)
        if isinstance(request, requests.Restore):
            command = command._replace(effect=partial(_restore, self.layout, command))
        elif isinstance(request, requests.Delete | requests.Apply):
            command = command._replace(effect=partial(_remove_vms, self.layout, command))
        home = self.home_of(request, command.back)
        is_ambiguous = any(ve in names_in(request) for _, ve in self.layout.lost)
        if isinstance(request, BY_NAME) and not is_ambiguous and self.chance(0.5):
            site = self.pick(self.layout.sites)
            if isinstance(request, requests.Rename) and site not in self.layout.places.get(
                ve_of(request.target), ()
            ):
                command = command._replace(refusals=[*command.refusals, Refusal.MEMBER])
            return command._replace(site=home, typed_in=home if self._may_mean_vm(request, site) else site)
        return command._replace(site=home, typed_in=home)

    def _may_mean_vm(self, request: requests.Request[Any], site: str) -> bool:
        """The VE `x` has the short name of `a.x`. A site refuses that only once it has heard of the VE."""
        has_vm = any(site in self.layout.places.get(ve, ()) for ve in VES)
        return has_vm and next(names_in(request)) == COPY

    def _on_parts(self, command: Command) -> Command:
        """Each site numbers its checkpoints, and the model has the last site's numbers."""
        ve, number = command.request.ve, command.request.checkpoint
        note = next(note for note, it in self.state.checkpoints.items() if it[:2] == (ve, number))
        places = self.layout.places
        if {*places[note]} != {site for vm in self.state.members(ve) for site in places[vm]}:
            raise NotNow  # it is no checkpoint of the whole VE
        site = places[note][-1]
        if isinstance(command.request, requests.Restore):
            back = sorted({*command.back, *self.state.volumes(ve)})
            command = Command(command.request, lambda state: state.roll_back(ve, None), back, Refusal)
        return command._replace(site=site, typed_in=site)


def _restore(layout: Layout, command: Command, state: State) -> None:
    """A part's checkpoint spares the other VMs. One that has moved has the settings of its migration."""
    ve, before = command.request.ve, state.copy()
    notes = {note for note, it in state.checkpoints.items() if it[:2] == (ve, command.request.checkpoint)}
    command.effect(state)
    if notes & layout.moved:
        state.set(ve, disk_gib=ANY, lan_nics=ANY, ports=ANY)
    for note in notes & layout.of_parts:
        volumes = before.checkpoints[note].volumes
        if volumes is ANY:
            state.unknown.add(ve)
        elif spared := {vm: before.vms[vm] for vm in before.members(ve) if vm not in volumes}:
            state.set(ve, ports=ANY)
            state.vms |= spared


def _remove_vms(layout: Layout, command: Command, state: State) -> None:
    """A site's last VM takes that site's checkpoints along, but none that has a remaining VM."""
    before = state.copy()
    command.effect(state)
    for note, (ve, _, volumes) in before.checkpoints.items():
        if layout.spans(ve) and {*before.members(ve)} - state.vms.keys():
            state.checkpoints[note] = Checkpoint(ve)
            if volumes is ANY or state.vms.keys().isdisjoint(volumes):
                state.unknown.add(note)


def _at(site: str, request: requests.Request[Any], **fields: Any) -> Command:
    return Command(request, site=site, typed_in=site, **fields)


@draws(requests.Migrate, 25, SITE_DRAWS)
def migrate(draw: SiteDraw) -> Command:
    """A whole VE or one VM to another site, or one VM within its site."""
    now, places = draw.state, draw.layout.places
    if len(draw.layout.sites) == 1 or draw.chance(0.2):
        vm = draw.vm(RUNNING)
        hosts = (it for it in now.hosts if places[it] == places[vm] and not now.drained[it])
        host = draw.pick(hosts, lambda it: it != now.vms[vm].host)
        request = requests.Migrate(vm, host)
        return _at(
            places[vm][0], request, effect=lambda it: it.set(vm, host=host), refusals=[Refusal.CAPACITY]
        )
    target = draw.ve() if draw.chance(0.7) else draw.vm(RUNNING, STOPPED)
    site = draw.other_site(places[target][0], *(site for site, _ in draw.layout.lost))

    def effect(state: State) -> None:
        state.may_move([target])
        state.checkpoints = {
            note: it._replace(number=ANY, volumes=ANY) for note, it in state.checkpoints.items()
        }

    refusals = [Refusal.CAPACITY, *([Refusal.STATE] if now.members(ve_of(target), SUSPENDED, PAUSED) else [])]
    refusals += [Refusal.SITES] if now.members(target) != now.members(ve_of(target)) else []
    return Command(requests.Migrate(target, site), effect, refusals=refusals)


@draws(requests.Drain, 4, SITE_DRAWS)
def drain(draw: SiteDraw) -> Command:
    """The only host of a site cannot be emptied."""
    command, places = operations.drain(draw), draw.layout.places
    draw.pick(
        it
        for it in draw.state.hosts
        if it != command.request.node and places[it] == places[command.request.node]
    )
    return command


@draws(requests.AddSite, 1.5, SITE_DRAWS)
def add_site(draw: SiteDraw) -> Command:
    ve = draw.ve(RUNNING, STOPPED)
    site = draw.other_site(*draw.layout.places[ve], *(site for site, _ in draw.layout.lost))
    return Command(requests.AddSite(ve, site), refusals=[Refusal.SITES])


@draws(requests.DropSite, 60, SITE_DRAWS)
def drop_site(draw: SiteDraw) -> Command:
    layout = draw.layout
    ve = draw.pick(it for it in draw.state.ves if layout.spans(it) and not draw.running)
    used = {site for vm in draw.state.members(ve) for site in layout.places[vm]}
    site = draw.pick(
        it for it in layout.places[ve] if it in layout.silent or (it not in used and draw.chance(0.05))
    )
    back = [it for it in draw.state.volumes(ve) if site in layout.places[it]]
    here = draw.pick(it for it in layout.places[ve] if it != site)
    request = requests.DropSite(ve, site, lost=site in layout.silent)
    return _at(here, request, effect=lambda state: state.unknown.add("checkpoints"), back=back)


@draws(requests.ProtectVe, 1, SITE_DRAWS)
def protect(draw: SiteDraw) -> Command:
    return Command(requests.ProtectVe(draw.pick(draw.layout.standby)))


@draws(requests.RecoverSite, 120, SITE_DRAWS)
def recover_site(draw: SiteDraw) -> Command:
    layout = draw.layout
    ve = draw.pick(it for it in layout.standby if layout.places[it][0] in layout.silent and not draw.running)
    request = requests.RecoverSite(layout.places[ve][0], ve, site_is_off=True)
    back = {*draw.state.volumes(ve), *layout.copied.get(ve, ()), f"{ve}.x", f"{ve}.y"}
    if any(back.intersection(draw.state.volumes(other)) for other in draw.state.ves if other != ve):
        raise NotNow  # two sites would use disks of one name, which the checks cannot tell apart
    return _at(layout.standby[ve], request, back=sorted(back))


@draws(requests.PromoteSite, 10, SITE_DRAWS)
def promote(draw: SiteDraw) -> Command:
    if draw.layout.primary not in draw.layout.silent:
        raise NotNow
    return _at(draw.other_site(*draw.layout.silent), requests.PromoteSite())


@draws(requests.CreateToken, 6, SITE_DRAWS)
def create_token(draw: SiteDraw) -> Command:
    return _at(draw.here, requests.CreateToken(f"admin-{draw.number}", Role.GOVERN, valid_s=VALID_MAX_S))


@draws(requests.RemoveToken, 40, SITE_DRAWS)
def remove_token(draw: SiteDraw) -> Command:
    """The second half of a rotation."""
    if draw.running:
        raise NotNow
    return _at(draw.here, requests.RemoveToken(draw.pick(draw.layout.tokens[:-1])))
