"""One request of an owner, and the checks of its names. Other owners' objects appear not to exist."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Any

from lucos.access.owners.admission import admitted, taken
from lucos.access.owners.stock import Stock, is_plain, read_stock
from lucos.access.owners.view import View
from lucos.access.quotas.amounts import Amounts
from lucos.access.quotas.fields import Reach
from lucos.api.requests import Request
from lucos.common.errors import Forbidden, InputError, UnknownObject
from lucos.control.context import Context
from lucos.control.queries.trackers import survey_of
from lucos.environments.accounts import stem_of
from lucos.environments.name_lookup import known_vms, resolve_target, resolve_vm, unknown, ve_of
from lucos.model.names import spelled
from lucos.model.tags import checked_tags
from lucos.model.ve.owners import SHARED
from lucos.model.vm.data_disk import OF_DISK
from lucos.model.vm.volume import may_be_volume, memory_seal


@dataclass
class Scope:
    """The agent of `context` is the `view`. Each check of a name returns the name for the handler."""

    context: Context
    view: View
    handler: Callable[[Context, Any], Awaitable[Any]]
    _stock: Stock | None = None

    async def handle(self, request: Request[Any]) -> Any:
        return await self.handler(self.context, request)

    async def make(
        self, request: Request[Any], names: Collection[str], amounts: Amounts, *, dry_run: bool = False
    ) -> Any:
        """As `handle`, for a request that takes these names and amounts."""
        async with admitted(
            self.context.whole_agent, self.view.account.owner, names, amounts, dry_run=dry_run
        ):
            self.view.names.update(names)
            return await self.handle(request)

    async def stock(self) -> Stock:
        self._stock = self._stock or await read_stock(self.context.whole_agent)
        return self._stock

    async def reach(self, *more_names: str) -> Reach:
        names = {name.lower() for name in (*self.view.names, *more_names)}
        return Reach(self.view.account, (await self.stock()).bases_of(self.view.account), names)

    async def ve(self, name: str) -> str:
        """Resolve the name of one of the owner's VEs, including deleted VEs."""
        return _among("VE", name, [each for each in self.view.names if not each.endswith(OF_DISK)])

    async def ve_of_vm(self, name: str) -> str:
        return await self.ve(ve_of(name))

    async def spelling(self, name: str) -> str:
        live = self.view.live
        groups = [it for each in self.view.names if (it := live.ves.get(each) or live.jobs.get(each))]
        known = {n for it in groups for vm in it.vms for n in (it.name, vm.id, vm.id.partition(".")[2])}
        return name if name in known else spelled(name, known) or name

    async def vm(self, name: str) -> str:
        name = await self.spelling(name)
        return resolve_vm(await survey_of(self.context.agent, name.rpartition(".")[0]), name)

    async def vms(self, names: tuple[str, ...]) -> tuple[str, ...]:
        known = {*known_vms(await survey_of(self.context.agent))}
        return tuple(_among("VM", name, known) for name in names)

    async def target(self, name: str) -> str:
        name = await self.spelling(name)
        if name in self.view.names and name in self.view.live.ves:
            return name
        return resolve_target(await survey_of(self.context.agent, ve_of(name)), name)[0]

    async def disk(self, name: str) -> str:
        own = {it.disk.name: it for key, it in self.view.live.disks.items() if key in self.view.names}
        record = own[_among("disk", name, own)]
        if record.vm and ve_of(record.vm) not in self.view.names:
            raise Forbidden(f"a VM of another owner has the disk {name}", hint="ask an admin")
        return record.disk.name

    async def volume(self, volume_id: str) -> str:
        volumes = (await self.stock()).volumes
        return _among("disk", volume_id, [it.id for of, it in volumes if stem_of(of.name) in self.view.names])

    async def readable_images(self) -> set[str]:
        stock = await self.stock()
        # The store may not have the disk of a VM yet.
        unstored = {n for n in stock.lineages.keys() - stock.images.keys() if stem_of(n) in self.view.names}
        return stock.shared.union(unstored, *map(stock.images_of, self.view.accounts))

    async def image(self, reference: str) -> str:
        return _reference(reference, await self.readable_images())

    async def base_image(self, reference: str) -> str:
        return _reference(reference, (await self.stock()).bases_of(self.view.account))

    async def own_image(self, reference: str) -> str:
        """Resolve an image that the owner may change. Saved VM memory is excluded, because hosts load it."""
        reference = await self.image(reference)
        name = reference.partition("@")[0]
        if (
            name in (await self.stock()).shared
            or memory_seal(name)
            or not (is_plain(name) or may_be_volume(name))
        ):
            raise Forbidden(f"an owner cannot change {name}", hint="luc image clone makes a copy of your own")
        return reference

    async def new_image(self, name: str) -> str:
        if not is_plain(name):
            hint = "such names are for the disks of VMs; choose one of letters, digits, - and _"
            raise InputError(f"an owner's image has no . or + in its name, as {name!r} has", hint=hint)
        stock = await self.stock()
        if name in stock.images or stock.users_of(name) - self.view.names:
            raise taken(name)
        return name

    async def image_tags(self, tags: tuple[str, ...]) -> tuple[str, ...]:
        if SHARED in checked_tags(tags):
            raise Forbidden(f"the tag {SHARED} gives an image to all owners", hint="ask an admin")
        return tags


def _among(what: str, name: str, known: Collection[str]) -> str:
    if found := name if name in known else spelled(name, known):
        return found
    raise unknown(what, name, known)


def _reference(reference: str, known: Collection[str]) -> str:
    name, at, version = reference.partition("@")
    if not known:
        hint = f"an admin shares an image with luc image tag NAME --add {SHARED}; luc image import adds yours"
        raise UnknownObject(f"no image is called {name}", hint=hint)
    return _among("image", name, known) + at + version
