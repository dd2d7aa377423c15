"""The start-up options of an etcd member, shared by labs, tests and a cluster's own registry.

A member takes the same options as arguments or from its environment.
Source: https://etcd.io/docs/v3.4/op-guide/configuration/
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from lucos.model.host_port import at_port

# Long enough that a busy machine does not lose its leader. Leases last at least 1.5 times this, and a new
# leader prolongs them by it.
ELECTION_MS = 1_000
# A member whose file has grown to this refuses all writes.
QUOTA_BYTES = 2 * 2**30


def url(address: str, port: int, *, secure: bool) -> str:
    """Where a member listens; `address` is an IP address of either family."""
    return f"{'https' if secure else 'http'}://{at_port(address, port)}"


def member_options(
    name: str,
    client: str,
    peers: Mapping[str, str],
    data: Path,
    certificates: tuple[Path, Path, Path] | None = None,
    revoked: Path | None = None,
) -> dict[str, str]:
    """The options of member `name`, which answers clients at the URL `client`.

    `peers` maps all members' names, including this one, to their peer URLs. `data` is the member's folder.
    With `certificates` (the files of the CA certificate, this host's certificate and its key), all
    connections use mutual TLS. `revoked` is a certificate revocation list (see `revoking`).
    """
    options = {
        "name": name,
        "data-dir": str(data),
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peers[name],
        "initial-advertise-peer-urls": peers[name],
        "initial-cluster": ",".join(f"{member}={url}" for member, url in peers.items()),
        "heartbeat-interval": str(ELECTION_MS // 10),
        "election-timeout": str(ELECTION_MS),
        "pre-vote": "true",
        "logger": "zap",
        "log-level": "warn",
        # The default keeps 100,000 writes in memory.
        "snapshot-count": "5000",
        "auto-compaction-retention": "1h",
        "quota-backend-bytes": str(QUOTA_BYTES),
    }
    if certificates:
        authority, certificate, key = map(str, certificates)
        for side in ("", "peer-"):
            options |= {
                f"{side}client-cert-auth": "true",
                f"{side}trusted-ca-file": authority,
                f"{side}cert-file": certificate,
                f"{side}key-file": key,
            }
        # A host may connect from an address that its certificate lacks. The CA's signature suffices.
        options["experimental-peer-skip-client-san-verification"] = "true"
    return options | (revoking(revoked) if revoked else {})


def revoking(revoked: Path) -> dict[str, str]:
    """The options that make a member refuse the certificates in a revocation list (DER).

    The member reads the file at each new connection, and refuses everyone if the file is missing.
    """
    return {f"{side}-crl-file": str(revoked) for side in ("client", "peer")}


def as_command(options: Mapping[str, str]) -> list[str]:
    return ["etcd", *(f"--{option}={value}" for option, value in options.items())]


def as_environment(options: Mapping[str, str]) -> dict[str, str]:
    return {f"ETCD_{option.upper().replace('-', '_')}": value for option, value in options.items()}
