"""The site link's services for standby copies. The *origin* runs a VE, and the *holder* has its copy."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import replace

from lucos.common.errors import Busy
from lucos.environments.backups.contents import IMAGE, kept_volumes, needed_images
from lucos.model import VirtualEnvironment
from lucos.model.names import VeName
from lucos.model.vm.durability import TO_SITE

UPDATE, RELEASE = "standby.update", "standby.release"
RECOVERED, HELD = "standby.recovered", "standby.held"
PURPOSE = "site recovery"
ADMIN_KEYS_MAX = 64

_Key = Annotated[bytes, msgspec.Meta(max_length=32)]


class Update(msgspec.Struct, frozen=True):
    """The `disks` follow on the stream. They are `age_s` old. `off` are the stopped VMs."""

    ve: VeName
    id: str
    owner: str
    layout: dict[str, str]
    disks: tuple[str, ...]
    off: frozenset[str]
    age_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)]
    admin_keys: Annotated[tuple[_Key, ...], msgspec.Meta(max_length=ADMIN_KEYS_MAX)]
    settings: VirtualEnvironment | None = None


class Release(msgspec.Struct, frozen=True):
    ve: VeName
    id: str


def layout_of(ve: VirtualEnvironment) -> dict[str, str]:
    """Each volume and image that the VE may need, with its VM and the image that it started from."""
    origins = {vm.id: vm.image for vm in ve.vms}
    origins |= {disk.kept: f"{vm.id} {disk.image}" for vm in ve.vms for disk in vm.disks}
    images = {IMAGE + image: "" for image in needed_images(ve, ())}
    return images | {volume: origins[volume] for volume in kept_volumes(ve)}


def with_standby(ve: VirtualEnvironment, setting: str, site: str) -> VirtualEnvironment:
    """The VE with a copy in `site`, at the period of `setting`. Release 0.4.0 stored no setting."""
    period = setting.partition(TO_SITE)[0] or "every 5 min"
    return replace(ve, reliability=replace(ve.reliability, standby=f"{period}{TO_SITE}{site}"))


def signed_bytes(origin: str, holder: str, ve: str, standby_id: str, time_s: float) -> bytes:
    return msgspec.json.encode((origin, holder, ve, standby_id, time_s))


def protect_command(ve: str) -> str:
    return f"luc site protect {ve}"


def unfinished(origin: str, holder: str, ve: str) -> Busy:
    hint = f"if it was interrupted: luc --site {holder} site protect {ve} --from {origin} --undo"
    return Busy(f"the recovery of {ve} in {holder} has not finished", hint=hint)
