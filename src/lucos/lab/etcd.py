"""Builds the commands of a lab's etcd members, which use etcd's usual ports."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from lucos.actors.real.etcd import member

CLIENT_PORT = 2379
PEER_PORT = 2380
HEALTH_PORT = 2381


def member_command(
    name: str, addresses: Mapping[str, str], data: Path, certificates: Path | None = None
) -> list[str]:
    """The command of member `name`. `addresses` has all members by name, and `data` is its folder.

    With `certificates`, a folder with `ca.pem`, `host.pem` and `host.key`, all connections use mutual TLS,
    except `GET /health` at `HEALTH_PORT`.
    """
    secure = certificates is not None
    peers = {one: member.url(at, PEER_PORT, secure=secure) for one, at in addresses.items()}
    client = client_url(addresses[name], secure=secure)
    files = None
    if certificates:
        files = certificates / "ca.pem", certificates / "host.pem", certificates / "host.key"
    options = member.member_options(name, client, peers, data, files)
    options["listen-metrics-urls"] = member.url(addresses[name], HEALTH_PORT, secure=False)
    return member.as_command(options)


def client_url(address: str, *, secure: bool) -> str:
    """Where a member answers clients."""
    return member.url(address, CLIENT_PORT, secure=secure)
