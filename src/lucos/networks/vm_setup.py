"""Prepares a VM's networks on a host. Call `connect` before a VM boots on the host or migrates to it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from lucos.actors import Calls
from lucos.model import VmSpec
from lucos.networks.lans import on_lans
from lucos.networks.messages import NETWORKS, Prepare, Prepared

# Shorter than the time that a migration's source waits for the destination's answer.
PREPARE_TIMEOUT_S = 2.5


def connect(calls: Calls, spec: VmSpec | None, then: Callable[[str], None]) -> None:
    """Set up the VM's networks on this host. `then` gets the error, or "" on success."""
    if spec is None or (spec.interface is None and not spec.lan_names):
        then("")
        return

    def prepared(answer: Prepared | None) -> None:
        why = answer.error if answer else f"not ready within {PREPARE_TIMEOUT_S:g} s"
        then(f"the network of {spec.ve}: {why}" if why else "")

    calls.ask(
        NETWORKS, partial(Prepare, interface=spec.interface, lans=on_lans(spec)), PREPARE_TIMEOUT_S, prepared
    )
