"""The Hypervisor and Links ports in the simulated world: a fleet of hosts in virtual time."""

from lucos.compat.moved_modules import deprecated_names

__getattr__ = deprecated_names(
    __name__,
    {"adapter": ("SimulatedHypervisor", "SimulatedSampleDue"), "fleet": ("SimulatedFleet",)},
    f"import it from {__name__}.adapter or {__name__}.fleet",
)
