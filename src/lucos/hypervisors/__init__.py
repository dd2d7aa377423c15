"""The Hypervisor port: a folder for each driver, and what the drivers share."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lucos.hypervisors.libvirt.adapter import LibvirtHypervisor
    from lucos.hypervisors.settings import HypervisorSettings
    from lucos.hypervisors.timeouts import MigrationProgress

__all__ = ["HypervisorSettings", "LibvirtHypervisor", "MigrationProgress"]

_HOME_OF = {
    "HypervisorSettings": "settings",
    "LibvirtHypervisor": "libvirt.adapter",
    "MigrationProgress": "timeouts",
}


# Imported lazily, so that the simulated fleet runs without the modules that libvirt's adapter needs.
def __getattr__(name: str) -> Any:
    if name not in _HOME_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOME_OF[name]}"), name)
