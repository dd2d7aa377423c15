"""`luc keys`: the authority, the certificates and the key of membership."""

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
from lucos.cli.options import Format, Output, Socket, Yes, confirm, examples, group
from lucos.cli.output.columns import moment
from lucos.cli.output.render import fact_lines, say, show
from lucos.common.errors import LucError, OperationFailed, Unreachable
from lucos.common.plain import counted, one_line

app = typer.Typer()
keys = group("The LUC's authority and keys. They renew themselves.", "luc keys show")
app.add_typer(keys, name="keys")

LOOK_S = 0.5
# After so long without progress the command ends. The change goes on.
STALLED_S = 120.0
GOES_ON = "the change goes on by itself, and luc keys show says how it stands"
_CLIENT_STEPS = """\
  luc:              luc login --fingerprint {}
  browsers:         replace the imported CA with the output of luc web ca
  Prometheus, curl: copy /etc/luc/ca.pem again"""


@keys.command("show", epilog=examples("luc keys show"))
def show_keys(output: Output = Format.TABLE, socket: Socket = "") -> None:
    """Show until when the keys are valid, and which hosts a change waits for."""
    state = Client(socket).call(requests.Keys())
    facts = {
        "this host's certificate": f"valid until {moment(state.certificate_until_s)}",
        "authority": f"valid until {moment(state.authority_until_s)}",
        "fingerprint": state.fingerprint,
        "key of membership": f"since {moment(state.membership_since_s)}" if state.membership_since_s else "",
        "waits for": counted(state.waiting, "host") if state.waiting else "",
        **{one.node: f"{one.why}: {one.fix}" for one in state.holdups},
    }
    show(state, output, lambda: fact_lines(state.changing or "no change is under way", facts))


@keys.command(epilog=examples("luc keys renew", "luc keys renew --authority"))
def renew(
    authority: Annotated[
        bool, typer.Option("--authority", help="Also change the authority, and the keys of all hosts.")
    ] = False,
    yes: Yes = False,
    socket: Socket = "",
) -> None:
    """Change the key of membership now, on all hosts. VMs run on."""
    if authority and announce_ca_rotation(Client(socket)):
        confirm("rotate the CA?", yes or not sys.stdin.isatty())  # scripts have never needed --yes
    Client(socket).call(requests.RenewKeys(authority))
    follow_change(Client(socket))
    print("all hosts have the new keys, and none accepts the old ones")
    if authority:
        say_client_steps(Client(socket))


def follow_change(client: Client) -> bool:
    """Tell the steps of a change of keys until it has ended. Returns whether there was one.

    Raises `OperationFailed` if a host holds it up.
    """
    last: KeyState | None = None
    moved_s = time.monotonic()
    try:
        while time.monotonic() < moved_s + STALLED_S:
            try:
                state = client.call(requests.Keys())
            except Unreachable as error:  # the registry restarts in two of the steps
                _update_login(error, last)
                time.sleep(LOOK_S)
                continue
            if not state.changing:
                return last is not None
            if state.holdups:
                whys = "; ".join(f"{one.node}, as {one.why}" for one in state.holdups)
                raise OperationFailed(
                    one_line(f"the old keys still work: the change waits for {whys}"),
                    hint=f"{one_line(state.holdups[0].fix)}. Then {GOES_ON}",
                )
            if last is None or state.changing != last.changing:
                say(state.changing)
            if state != last:
                last, moved_s = state, time.monotonic()
            time.sleep(LOOK_S)
    except KeyboardInterrupt:
        say(f"interrupted; {GOES_ON}")
        raise
    raise OperationFailed("the old keys may still work: their change makes no progress", hint=GOES_ON)


def _update_login(error: Unreachable, last: KeyState | None) -> None:
    """A rotation cuts off the login that started it. The host has named the new CA while it was trusted."""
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


def say_client_steps(client: Client) -> None:
    with suppress(LucError):
        if (state := client.call(requests.Keys())).affects_clients:
            say("HTTPS clients must now trust the new CA:")
            say(_CLIENT_STEPS.format(state.fingerprint))
