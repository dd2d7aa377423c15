"""What a host prepares for a VM that starts, arrives or changes: networks, LAN ports and volumes.

Nothing here has a timer. It all lasts until the action ends, or the reservation of the incoming migration.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial

from msgspec.structs import replace

from lucos.actors import Calls, UnderWay, World
from lucos.model import VmSpec
from lucos.model.events import EventKind
from lucos.networks.lans import on_lans
from lucos.networks.messages import NETWORKS, Prepare, Prepared, Unprepare
from lucos.resources.messages import (
    VOLUME_MANAGER,
    PrepareVolumes,
    Purpose,
    VolumesChanged,
    VolumesDone,
    VolumesPrepared,
)

SILENCE_S = 30.0


class Preparations:
    """The caller ends each preparation: by `done`, or by `settle` for an incoming migration.

    Scheduler simulations run no volume manager (`has_volumes`).
    """

    def __init__(self, world: World, calls: Calls, *, has_volumes: bool) -> None:
        self._world = world
        self._calls = calls
        self.has_volumes = has_volumes
        self._expected: set[str] = set()
        self._connected: set[str] = set()
        self._prepared: set[str] = set()
        if has_volumes:  # an earlier host actor may have had actions under way
            world.send(VOLUME_MANAGER, VolumesDone(""))
            world.send(NETWORKS, Unprepare(""))

    def connect(self, spec: VmSpec, then: Callable[[str], None], *, incoming: bool = False) -> None:
        """Set up the VM's networks and LAN ports. `then` gets the error, or "" on success."""
        if spec.interface is None and not spec.lan_names:
            then("")
            return

        def prepared(answer: Prepared | None) -> None:
            why = answer.error if answer else f"not ready within {SILENCE_S:g} s"
            then(f"the network of {spec.ve}: {why}" if why else "")

        self._connected.add(spec.id)
        if incoming:
            self._expected.add(spec.id)
        question = partial(Prepare, interface=spec.interface, lans=on_lans(spec), vm=spec.id)
        self._calls.ask(NETWORKS, question, SILENCE_S, prepared)

    def prepare_volumes(
        self,
        purpose: Purpose,
        spec: VmSpec,
        then: Callable[[VolumesPrepared], None],
        *,
        image: str = "",
        only: tuple[str, ...] = (),
        source: str = "",
        memory: str = "",
        asker: tuple[str, int] | None = None,
    ) -> None:
        """Prepare a VM's volumes for an action. `asker` gets progress reports."""
        if not self.has_volumes or spec.adopted:
            then(VolumesPrepared(0))
            return

        def answered(answer: VolumesPrepared | None) -> None:
            then(answer or VolumesPrepared(0, error="the volume manager did not answer in time"))

        def on_progress(progress: str) -> None:
            if asker:
                self._world.send(asker[0], UnderWay(asker[1]))
            if progress:
                self._world.emit(EventKind.VM_PROGRESS, spec.id, f"waiting for its former host: {progress}")

        question = PrepareVolumes(
            0, purpose=purpose, spec=spec, image=image, only=only, source=source, memory=memory
        )
        self._prepared.add(question.action)
        if purpose is Purpose.EXPECT:
            self._expected.add(spec.id)
        self._calls.ask(
            VOLUME_MANAGER, lambda id_: replace(question, call_id=id_), SILENCE_S, answered, told=on_progress
        )

    def done(self, vm: str, *, failed: bool) -> None:
        self._expected.discard(vm)
        if vm in self._connected:
            self._connected.remove(vm)
            self._world.send(NETWORKS, Unprepare(vm))
        if vm in self._prepared:
            self._prepared.remove(vm)
            self._world.send(VOLUME_MANAGER, VolumesDone(vm, failed))

    def volumes_changed(self) -> None:
        """Notify the volume manager that a VM's spec has changed, which may have detached disks."""
        if self.has_volumes:
            self._world.send(VOLUME_MANAGER, VolumesChanged())

    def recheck_volumes(self) -> None:
        """Compare all disks with their records, which `luc cluster recover` may have rolled back."""
        if self.has_volumes:
            self._world.send(VOLUME_MANAGER, VolumesChanged(records=True))

    def settle(self, reserved: Container[str]) -> None:
        """End the preparations for incoming VMs that are not `reserved`, whether they arrived or not."""
        for vm in sorted(vm for vm in self._expected if vm not in reserved) if self._expected else ():
            self.done(vm, failed=True)
