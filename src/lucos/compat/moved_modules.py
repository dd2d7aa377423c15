"""Keeps the module paths and names of earlier releases importable, with a `DeprecationWarning`."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, ModuleType
from typing import Any

# Maps each released module path to the modules that now define its names.
MOVED: dict[str, tuple[str, ...]] = {
    "lucos.actors.keeping": ("lucos.actors.disks",),
    "lucos.agent.client": ("lucos.api.client",),
    "lucos.agent.cluster.etcd": ("lucos.cluster.etcd",),
    "lucos.agent.doctor": ("lucos.monitoring.doctor",),
    "lucos.agent.protocol": ("lucos.api.answers", "lucos.api.protocol"),
    "lucos.agent.registry": ("lucos.cluster.etcd",),
    "lucos.agent.requests": ("lucos.api.requests", "lucos.api.protocol"),
    "lucos.backups.repository": ("lucos.storage.repository",),
    "lucos.cluster.hosts.readdress": ("lucos.agent.readdress",),
    "lucos.errors": ("lucos.common.errors",),
    "lucos.hypervisors.flows": ("lucos.hypervisors.simulated.bandwidth",),
    "lucos.hypervisors.precopy_rounds": ("lucos.hypervisors.simulated.precopy",),
    "lucos.images.backups": ("lucos.storage.repository",),
    "lucos.images.mirrors": ("lucos.disks.mirrors",),
    "lucos.images.serving.backup": ("lucos.storage.programs.backup",),
    "lucos.images.serving.chunkserver": ("lucos.images.stores.chunk_server",),
    "lucos.images.serving.fuse": ("lucos.disks.fuse.filesystem",),
    "lucos.images.serving.gc": ("lucos.storage.programs.gc",),
    "lucos.images.serving.ioctls": ("lucos.disks.fuse.ioctls",),
    "lucos.images.serving.mender": ("lucos.storage.programs.mender",),
    "lucos.images.serving.nbd": ("lucos.disks.nbd.server",),
    "lucos.images.serving.service": ("lucos.storage.programs.service", "lucos.storage.daemon"),
    "lucos.placement.checker": ("lucos.placement.verification.checker",),
    "lucos.placement.exact": ("lucos.placement.solver.exact",),
    "lucos.placement.judging.checker": ("lucos.placement.verification.checker",),
    "lucos.placement.planner": ("lucos.placement.solver.planner",),
    "lucos.placement.searching.exact": ("lucos.placement.solver.exact",),
    "lucos.placement.searching.planner": ("lucos.placement.solver.planner",),
    "lucos.placement.validation": ("lucos.placement.preparation.validation",),
    "lucos.resources.consolidation": ("lucos.resources.schedulers.consolidation",),
    "lucos.resources.dvms": ("lucos.resources.schedulers.dvms",),
    "lucos.resources.entropy": ("lucos.resources.schedulers.entropy",),
    "lucos.resources.queue": ("lucos.resources.schedulers.queue",),
    "lucos.resources.snooze": ("lucos.resources.schedulers.snooze",),
    "lucos.simulator.injectors": ("lucos.simulator.workload.injectors",),
}


class MovedModules:
    """Finds and loads the paths of `MOVED`, so that none needs a file."""

    def find_spec(self, name: str, path: Sequence[str] | None, _target: object = None) -> ModuleSpec | None:
        # A folder that is gone stays as an empty package, for the paths below it.
        is_folder = path is not None and any(old.startswith(f"{name}.") for old in MOVED)
        if name not in MOVED and (not is_folder or PathFinder.find_spec(name, path)):
            return None
        return ModuleSpec(name, self, origin=name, is_package=is_folder)  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def get_code(self, name: str) -> CodeType:
        """For `python -m`: processes of an earlier release start programs by their released names."""
        program = f"import runpy; runpy.run_module({MOVED[name][0]!r}, run_name='__main__', alter_sys=True)"
        return compile(program, name, "exec")

    def exec_module(self, module: ModuleType) -> None:
        if not (homes := MOVED.get(module.__name__)):
            return
        _warn(module.__name__, f"import {' or '.join(homes)}")
        for home in reversed(homes):
            names = vars(import_module(home))
            vars(module).update({name: names[name] for name in names if not name.startswith("_")})


def deprecated_names(package: str, homes: Mapping[str, tuple[str, ...]], advice: str) -> Callable[[str], Any]:
    """A `__getattr__` for `package`. `homes` has the deprecated names of each of its modules."""

    def find(name: str) -> Any:
        for home, names in homes.items():
            if name in names:
                _warn(f"{package}.{name}", advice)
                return getattr(import_module(f"{package}.{home}"), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return find


def _warn(name: str, advice: str) -> None:
    # Level 3 is the program's own line: Python skips the frames of its import system.
    warnings.warn(f"{name} is deprecated: {advice}", DeprecationWarning, stacklevel=3)


# First, as a moved package may leave a folder with `__pycache__`, which Python imports as an empty package.
sys.meta_path.insert(0, MovedModules())
