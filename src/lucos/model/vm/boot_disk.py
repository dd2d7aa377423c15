"""What the records keep when a VM's boot disk is replaced."""

from __future__ import annotations

import msgspec

from lucos.model.vm.hardware import Hardware


class BootSettings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The fields of `VmSpec` and `CloudInit` that go to the trash with a boot disk, and return with it."""

    image: str
    disk_gib: int = 0
    hardware: Hardware = Hardware()
    image_hardware: Hardware | msgspec.UnsetType = msgspec.UNSET
    generation: str = ""
    copied: bool = False
    clone_of: tuple[str, ...] = ()


class BootSwap(msgspec.Struct, frozen=True, omit_defaults=True):
    """The volume `old` goes to the trash with its `settings`.

    The VM gets the volume `returning` from the trash, or else a new one from its image.
    """

    old: str
    settings: BootSettings
    returning: str = ""
