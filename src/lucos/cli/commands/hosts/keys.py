"""`luc keys`: the CA, the host certificates and the gossip key."""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Annotated

import typer

from lucos.api import requests
from lucos.api.answers import KeyState
from lucos.api.client import Client
from lucos.api.login import read_login, save_login
from lucos.cli.invocation import Cli, PlainCli
from lucos.cli.options import Yes, confirm, group
from lucos.cli.output.columns import moment
from lucos.cli.output.render import fact_lines, say
from lucos.cli.signatures import command
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.plain import counted, listed, one_line

app = typer.Typer()
keys = group("The cluster's CA and keys, which are rotated automatically.", "luc keys show")
app.add_typer(keys, name="keys")

POLL_S = 0.5
# The command gives up after this time without progress. The rotation continues.
STALLED_S = 120.0
CONTINUES_HINT = "the rotation continues automatically, and luc keys show reports its progress"
_CLIENT_STEPS = """\
  luc:              luc login --fingerprint {}
  browsers:         replace the imported CA with the output of luc web ca
  Prometheus, curl: copy /etc/luc/ca.pem again"""


@command(keys, "luc keys show", name="show")
def show_keys(cli: Cli) -> None:
    """Show when the certificates expire, and which hosts a key rotation waits for."""
    state = cli.call(requests.Keys())
    facts = {
        "this host's certificate": f"valid until {moment(state.certificate_until_s)}",
        "authority": f"valid until {moment(state.authority_until_s)}",
        "fingerprint": state.fingerprint,
        "gossip key": f"since {moment(state.membership_since_s)}" if state.membership_since_s else "",
        "waits for": counted(state.waiting, "host") if state.waiting else "",
        "waking": listed(state.waking),
        **{one.node: f"{one.why}: {one.fix}" for one in state.holdups},
    }
    cli.show(state, lambda: fact_lines(state.changing or "no change is under way", facts))


@command(keys, "luc keys renew", "luc keys renew --authority")
def renew(
    cli: PlainCli,
    authority: Annotated[bool, "Also rotate the CA and the keys of all hosts."] = False,
    yes: Yes = False,
) -> None:
    """Rotate the gossip key now, on all hosts. VMs keep running."""
    if authority and announce_ca_rotation(cli.client):
        confirm("rotate the CA?", yes or not sys.stdin.isatty())  # scripts have never needed --yes
    cli.call(requests.RenewKeys(authority))
    follow_change(cli.client)
    print("all hosts have the new keys, and none accepts the old ones")
    if authority:
        print_client_steps(cli.client)


def follow_change(client: Client) -> bool:
    """Print the steps of a key rotation until it completes. Returns whether one was in progress.

    Raises `OperationFailed` if a host blocks the rotation.
    """
    last: KeyState | None = None
    moved_s = time.monotonic()
    try:
        while time.monotonic() < moved_s + STALLED_S:
            try:
                state = client.call(requests.Keys())
            except Unreachable as error:  # the registry restarts in two of the steps
                _update_login(error, last)
                time.sleep(POLL_S)
                continue
            if not state.changing:
                return last is not None
            if state.holdups:
                whys = "; ".join(f"{one.node}, as {one.why}" for one in state.holdups)
                raise OperationFailed(
                    one_line(f"the old keys still work: the change waits for {whys}"),
                    hint=f"{one_line(state.holdups[0].fix)}. Then {CONTINUES_HINT}",
                )
            if last is None or state.changing != last.changing:
                say(state.changing)
            if state.waking and (last is None or {*state.waking} - {*last.waking}):
                say(one_line(f"waking {listed(state.waking)}"))
            if state != last or state.waking:  # the agents limit the time of a wake
                last, moved_s = state, time.monotonic()
            time.sleep(POLL_S)
    except KeyboardInterrupt:
        say(f"interrupted; {CONTINUES_HINT}")
        raise
    raise OperationFailed("the old keys may still work: their change makes no progress", hint=CONTINUES_HINT)


def _update_login(error: Unreachable, last: KeyState | None) -> None:
    """A CA rotation cuts off the saved login. Trust the new CA by the fingerprint received beforehand."""
    from lucos.api.remote import Untrusted, with_fingerprint

    if isinstance(error, Untrusted):
        if not (last and last.fingerprint and (login := read_login())):
            raise error
        save_login(with_fingerprint(login, last.fingerprint))
        say("this login now trusts the new CA")


def announce_ca_rotation(client: Client) -> bool:
    """Say what HTTPS clients must do after a CA rotation. Returns whether there are such clients."""
    with suppress(LucError):  # the command itself reports an unreachable registry
        if client.call(requests.Keys()).affects_clients:
            say("This rotates the CA. Tokens stay valid, but each HTTPS client then needs one step:")
            say(_CLIENT_STEPS.format("FINGERPRINT (printed at the end, and by luc keys show)"))
            return True
    return False


def print_client_steps(client: Client) -> None:
    with suppress(LucError):
        if (state := client.call(requests.Keys())).affects_clients:
            say("HTTPS clients must now trust the new CA:")
            say(_CLIENT_STEPS.format(state.fingerprint))
