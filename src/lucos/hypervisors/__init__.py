"""The Hypervisor and Links ports: the real ones over libvirt and Linux, and their simulation."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from lucos.hypervisors.libvirt_adapter import LibvirtHypervisor
    from lucos.hypervisors.pace import MigrationProgress
    from lucos.hypervisors.settings import HypervisorSettings

__all__ = ["HypervisorSettings", "LibvirtHypervisor", "MigrationProgress"]

_HOME_OF = {
    "HypervisorSettings": "settings",
    "LibvirtHypervisor": "libvirt_adapter",
    "MigrationProgress": "pace",
}


# Imported lazily, so that the simulated fleet runs without the modules that libvirt's adapter needs.
def __getattr__(name: str) -> Any:
    if name not in _HOME_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOME_OF[name]}"), name)
