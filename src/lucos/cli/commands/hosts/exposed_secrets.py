"""The secrets that a removed host could read and the cluster cannot rotate, and how to replace each."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator

from lucos.agent import admin
from lucos.api import requests
from lucos.api.client import Client
from lucos.cli.output.render import say
from lucos.common.errors import LucError
from lucos.common.plain import one_line
from lucos.model.ve.backup import REMOTE
from lucos.registry.table import Secret

_HTTPS_KEY = "key of your own HTTPS certificate"
_OTHER_SECRETS = (
    _HTTPS_KEY,
    "API tokens that clients have sent to the host: luc token ls, then luc token rm and luc token create",
    "image stores on S3: revoke the credentials, set new ones on each host, "
    "then systemctl restart luc-agent luc-disks",
    "SSH host keys that the cluster has generated for VMs: only a new VE gets new ones (luc rm, luc run)",
)


def print_exposed_secrets(client: Client, host: str) -> None:
    say(f"{host} has secrets that the cluster cannot rotate. If others can read its drives, replace these:")
    listings: dict[str, tuple[str, Callable[[Client], Iterator[str]]]] = {
        Secret.BACKUP_TARGETS: ("luc backup target ls", _backup_targets),
        Secret.ALERT_RECEIVERS: ("luc alert receivers", _receivers),
        Secret.OIDC_CLIENT: ("luc web oidc show", _oidc),
        Secret.LOGINS: ("luc user ls", _passwords),
        Secret.BMCS: ("luc host bmc ls", _bmcs),
        _HTTPS_KEY: ("luc web show", _https_key),
    }
    for what in (*admin.stored_secrets(), *_OTHER_SECRETS):
        if what not in listings:
            say(f"  {what}")
            continue
        command, lines = listings[what]
        try:
            found = list(lines(client))
        except LucError as error:
            found = [f"{what}: not listed ({error.message}); see {command}"]
        for line in found:
            say(f"  {one_line(line)}")


def _backup_targets(client: Client) -> Iterator[str]:
    targets = client.call(requests.Targets())
    for target in targets:
        if target.address.startswith("s3://"):
            how = "revoke its S3 credentials, and repeat luc backup target add with new ones"
        elif target.address.startswith(REMOTE):
            how = "the host loses its access when the other site learns of the new CA"
        else:
            how = f"close {target.address} to the host, and change the password of the share"
        yield f"backup target {target.name}: {how}"
    if targets:
        yield "do that first: the keys of these targets open later backups too, with all new secrets in them"
        yield "for a new key: luc backup target add in an empty place, then luc backup target rm"


def _receivers(client: Client) -> Iterator[str]:
    for receiver in client.call(requests.Receivers()):
        name = receiver.name
        if receiver.way == "mail":
            yield f"SMTP password of {name}, if any: change it, and repeat luc alert add {name} --mail"
        else:
            yield f"webhook URL of {name}: revoke it, and repeat luc alert add {name} --webhook"


def _bmcs(client: Client) -> Iterator[str]:
    if hosts := [row.node for row in client.call(requests.Bmcs()) if row.user]:
        yield f"BMC passwords of {', '.join(hosts)}: change them, and repeat luc host bmc set"


def _oidc(client: Client) -> Iterator[str]:
    if provider := client.call(requests.ShowOidc()):
        command = f"luc web oidc enable {shlex.quote(provider.issuer)}"
        yield f"OIDC client secret of {provider.client_id}: rotate it at the provider, and repeat {command}"


def _passwords(client: Client) -> Iterator[str]:
    for user in client.call(requests.Users()):
        if user.login == "password":
            yield f"password hash and sessions of {user.name}: luc user password {user.name}"
        if user.totp:
            yield f"TOTP secret of {user.name}: luc user totp {user.name} --remove, then add a new one"


def _https_key(client: Client) -> Iterator[str]:
    settings = client.call(requests.WebStatus()).settings
    if settings and settings.key:
        yield (
            f"HTTPS key {settings.key}: revoke the certificate, "
            "and replace both files on each host that has the same key"
        )
