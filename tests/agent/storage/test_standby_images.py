"""Of which images a host keeps copies, in case the store is away when VMs have to start again."""

from __future__ import annotations

from lucos.agent.standby_images import images_to_hold
from lucos.model import (
    Reliability,
    Restart,
    RestartFrom,
    VeCheckpoint,
    VeState,
    VirtualEnvironment,
    VmSpec,
)


def ve(name: str, restart: Restart, *images: str, **fields: object) -> VirtualEnvironment:
    vms = tuple(VmSpec(f"{name}.{image}", name, image) for image in images)
    reliability = Reliability(
        restart=restart, restart_from=fields.pop("restart_from", RestartFrom.CHECKPOINT)
    )
    return VirtualEnvironment(name, vms, reliability=reliability, **fields)


def test_what_vms_would_start_again_from_is_held() -> None:
    shop = ve("shop", Restart.ALWAYS, "debian", "db", life=2)
    fresh = ve("fresh", Restart.ALWAYS, "debian", restart_from=RestartFrom.IMAGE)
    others = ve("test", Restart.NEVER, "alpine"), ve("old", Restart.ALWAYS, "suse", state=VeState.TERMINATED)
    found = [
        VeCheckpoint(1, shop, disks={"shop.db": "shop.db@2", "shop.debian": "shop.debian@2"}, void=True),
        VeCheckpoint(2, shop, disks={"shop.db": "shop.db@3"}),
        VeCheckpoint(1, fresh, disks={"fresh.debian": "fresh.debian@2"}),
    ]
    assert images_to_hold([shop, fresh, *others], found) == ["debian", "shop.db@3"]
    found.append(VeCheckpoint(3, shop, disks={"shop.db": "shop.db@seal-" + "1" * 16}))
    assert images_to_hold([shop], found) == ["debian", "shop.db"]
