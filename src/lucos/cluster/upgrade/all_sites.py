"""Upgrades autonomous sites in turn. Each step in another site is a request with the admin's signature."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec

from lucos.api import requests
from lucos.api.client import Client
from lucos.api.protocol import OUTAGE_S
from lucos.api.releases import HeldPackage, HostRelease
from lucos.cluster.upgrade.rollout import PIECE_BYTES, Rollout
from lucos.common.errors import ErrorKind, LucError, OperationFailed, Unreachable
from lucos.common.jsonlines import Failure, LineReader
from lucos.common.plain import amount, listed, one_line
from lucos.control.maintenance import leading

CHECKED_AT_ONCE = 16
PROGRESS_S = 30.0


class RemoteRollout(Rollout):
    """The rollout of `client.site`. The last host gets the package over the WAN, and passes it on."""

    _source = ""

    def stage(self) -> None:
        """Upload the package, unless all hosts run it. Installs nothing."""
        pending = [host for host in self._hosts() if host.version and not self._has_package(host)]
        if pending and not pending[-1].doing:
            self._upload(pending[-1].node)

    def _own_host(self) -> str:
        return ""

    def _hosts(self) -> list[HostRelease]:
        """A witness comes first: it may be far from the hosts that need the package."""
        witnesses = {row.name for row in self._call(requests.Nodes()) if row.witness}
        return sorted(super()._hosts(), key=lambda host: host.node not in witnesses)

    def _send(self, node: str) -> None:
        if node != self._source and self._source and self._holds_package(self._source):
            self.client.call(requests.PassPackage(self._source, node))
        else:
            self._upload(node)

    def _holds_package(self, node: str) -> bool:
        return self._call(requests.ShowPackage(node)).sha256 == self.package.sha256

    def _upload(self, node: str) -> None:
        self._source = node
        held, data = self._call(requests.ShowPackage(node)), memoryview(self.package.path.read_bytes())
        if held.sha256 != sha256(data[: held.size_bytes]).hexdigest():
            held = HeldPackage()
        if not (rest := data[held.size_bytes :]):
            return
        self.say(f"sending {amount(len(rest))} to {node}")
        _, line, pending = self.client.stream(requests.StagePackage(node, held.size_bytes))
        due_s = time.monotonic() + PROGRESS_S
        with line:
            with suppress(OSError):  # the answer says why
                for start in range(0, len(rest), PIECE_BYTES):
                    line.settimeout(OUTAGE_S)
                    line.sendall(rest[start : start + PIECE_BYTES])
                    if time.monotonic() >= due_s:
                        due_s = time.monotonic() + PROGRESS_S
                        self.say(f"sent {amount(start)} of {amount(len(rest))}")
                line.shutdown(socket.SHUT_WR)
                line.settimeout(None)  # buffers can hold minutes of a slow link
            try:
                answer = msgspec.json.decode(LineReader(line, pending=pending).read(), type=_Answer)
            except (OSError, EOFError, ValueError):
                raise Unreachable(f"the connection to {self.client.site} was lost") from None
        if not answer.ok:
            raise answer.error.error()


class _Answer(msgspec.Struct):
    ok: bool
    error: Failure = Failure()


def upgrade_sites(local: Rollout, only: Collection[str] = ()) -> str:
    """Upgrade the sites with the options of `local`, whose site comes last. Returns a summary.

    A site that is lost before its rollout is skipped. A later fault stops all: the package may be the cause.
    """
    own, sites = local.client.call(requests.SitesToUpgrade((*only,)))
    if sites == [own]:
        with leading(local.client.path) as renew_lock:
            return local.run(renew_lock)
    rollouts = {site: _rollout_of(local, site, remote=site != own) for site in sites}
    with ThreadPoolExecutor(CHECKED_AT_ONCE) as pool:
        reached = [*pool.map(partial(_attempt, Rollout.check), sites, rollouts.values())]
    done = [
        site for site, ok in zip(sites, reached, strict=True) if ok and _attempt(_run, site, rollouts[site])
    ]
    summary = f"upgraded to luc {local.package.version}: {listed(done, 10) or 'no site'}"
    if skipped := [site for site in sites if site not in done]:
        raise Unreachable(
            f"{summary}; unreachable: {', '.join(skipped)}",
            hint="luc site ls shows when they answer; the same command then continues",
        )
    return summary


def _rollout_of(local: Rollout, site: str, *, remote: bool) -> Rollout:
    own: dict[str, Any] = {
        "client": Client(local.client.path, site if remote else ""),
        "say": lambda line: local.say(f"[{site}] {line}"),
    }
    return (RemoteRollout if remote else Rollout)(**vars(local) | own)


def _attempt(work: Callable[[Rollout], None], site: str, rollout: Rollout) -> bool:
    """Returns False if the site is unreachable."""
    try:
        work(rollout)
    except Unreachable as error:
        rollout.say(f"skipped: {error.message}")
        return False
    except LucError as error:
        error.message = one_line(f"{site}: {error.message}")
        hints = [error.hint, "--only SITE upgrades chosen sites"]
        if error.cause is not ErrorKind.FORBIDDEN and "luc " in error.hint:
            hints[0] = f"on a host of {site}: {error.hint}"
        error.hint = one_line("; ".join(filter(None, hints)))
        raise
    return True


def _run(rollout: Rollout) -> None:
    with leading(rollout.client.path, rollout.client.site) as renew_lock:
        if isinstance(rollout, RemoteRollout):
            rollout.stage()
        try:
            rollout.say(rollout.run(renew_lock))
        except Unreachable as error:
            hint = "make sure that the package is not the cause; the same command continues afterwards"
            raise OperationFailed(f"the upgrade stops: {error.message}", hint=hint) from None
