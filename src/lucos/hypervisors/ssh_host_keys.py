"""SSH host keys of VMs. They are derived from a secret of the VE, so they need no storage."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from typing import NamedTuple

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from lucos.model import VirtualEnvironment


class HostKey(NamedTuple):
    """A key pair in OpenSSH's file formats."""

    private: str
    public: str


def host_key(seed: str, vm: str) -> HostKey:
    """Derive the key of a VM from its VE's seed and its instance id."""
    secret = hmac.digest(seed.encode(), f"ssh host key of {vm}".encode(), hashlib.sha256)
    key = Ed25519PrivateKey.from_private_bytes(secret)
    return HostKey(
        key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode(),
        key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode(),
    )


def with_host_seed(ve: VirtualEnvironment) -> VirtualEnvironment:
    """The VE with a new seed for its cloud-init VMs. A VE already in the registry keeps its old seed."""
    seed = secrets.token_urlsafe(32)
    vms = (
        msgspec.structs.replace(vm, cloud_init=msgspec.structs.replace(vm.cloud_init, host_seed=seed))
        if vm.cloud_init
        else vm
        for vm in ve.vms
    )
    return msgspec.structs.replace(ve, vms=tuple(vms))
