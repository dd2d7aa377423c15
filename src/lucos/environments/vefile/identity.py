"""The host name and ssh host keys in user data, which cloud-init prefers to those that a VM gets from us."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Any

from lucos.common.plain import listed
from lucos.environments.vefile.cloud_config import is_true, reads_vendor_data
from lucos.environments.vefile.user_data import TEMPLATED, merged_config
from lucos.model import VmSpec

NAME_KEYS = ("hostname", "fqdn", "preserve_hostname")
_SETS_IDENTITY = re.compile(r"hostnamectl|/etc/hostname|ssh_host_")
_PUBLIC_KEY = re.compile(r"[a-z0-9-]+ AAAA[A-Za-z0-9+/=]+")
# A top-level key of YAML, with the indented lines of its value.
_ENTRY = r"""(?m)^["']?{key}["']?[ \t]*:.*(?:(?:\n(?:#.*)?)*\n[ \t].*)*\n?"""


def identity_keys(user_data: str) -> list[str]:
    """The keys that give every guest with this user data the same host name or host keys."""
    config, _ = merged_config(user_data)
    fixes = {
        key: config.get(key) and not _is_templated(config[key]) for key in ("hostname", "fqdn", "ssh_keys")
    }
    fixes["preserve_hostname"] = is_true(config.get("preserve_hostname"))
    fixes["ssh_deletekeys"] = not is_true(config.get("ssh_deletekeys", True))
    return [key for key, is_fixed in fixes.items() if is_fixed]


def public_host_keys(user_data: str) -> tuple[str, ...] | None:
    """The ssh host keys that the user data sets. None if only the guest knows its keys."""
    config, _ = merged_config(user_data)
    if not (isinstance(keys := config.get("ssh_keys"), dict) and keys):
        return () if reads_vendor_data(config) else None
    kinds = [name.removesuffix("_private") for name in map(str, keys) if name.endswith("_private")]
    found = [_PUBLIC_KEY.match(str(keys.get(f"{kind}_public"))) for kind in kinds]
    return tuple(key[0] for key in found if key) if all(found) else None


def _is_templated(value: Any) -> bool:
    return isinstance(value, str) and TEMPLATED in value


@lru_cache(maxsize=8)  # all VMs of a VE have the same
def for_copy(user_data: str, host: str = "") -> str:
    """The user data without its identity. A single VM, `host`, keeps the domain.

    A key stays if it has no lines of its own, as in JSON or base64, or if other keys refer to it.
    """
    for key in identity_keys(user_data):
        config, _ = merged_config(user_data)
        value = config[key]
        domain = value.partition(".")[2] if host and isinstance(value, str) else ""
        line = f"{key}: {host}.{domain}\n" if re.fullmatch(r"[\w.-]+", domain) else ""
        edited, count = re.subn(_ENTRY.format(key=key), line, user_data)
        after, _ = merged_config(edited)
        # Such a line may also be in a script.
        if (
            count == 1
            and after.keys() | {key} == config.keys()
            and (key not in after or (line and after[key] != value))
        ):
            user_data = "" if edited.strip() == "#cloud-config" else edited
    return user_data


def copy_notes(copies: Sequence[VmSpec]) -> Iterator[str]:
    """What these copies still share with their originals."""
    if same := [vm.id for vm in copies if not (vm.cloud_init or vm.fresh)]:
        yield f"{listed(same, 3)}: without cloud-init, the guest keeps its host name, ssh keys and machine id"
    for user_data in dict.fromkeys(vm.cloud_init.user_data for vm in copies if vm.cloud_init):
        config, is_complete = merged_config(user_data)
        if keys := identity_keys(for_copy(user_data)):
            yield (
                f"the guest keeps the original's host name or ssh host keys: its user_data sets "
                f"{', '.join(keys)} in a form that luc cannot edit; change them there and in the guest"
            )
        elif not is_complete or ("bootcmd" in config and _SETS_IDENTITY.search(user_data)):
            yield "a host name or ssh host keys that the user_data's scripts, templates or includes set stay"


def restore_notes(vms: Sequence[VmSpec]) -> Iterator[str]:
    """Like `copy_notes`, for a VE that is restored under another name."""
    yield from copy_notes(vms)
    if named := [vm.id for vm in vms if vm.cloud_init]:
        yield f"{listed(named, 3)}: the host name stays the VM's name; luc rename {named[0]} NAME changes it"


def rename_notes(vm: VmSpec) -> Iterator[str]:
    fixed = identity_keys(vm.cloud_init.user_data) if vm.cloud_init else ()
    if keys := [key for key in fixed if key in NAME_KEYS]:
        yield f"the guest keeps its host name, as its user_data sets {', '.join(keys)}"


def sharing_warnings(user_data: str, vms: int) -> Iterator[str]:
    for key in identity_keys(user_data) if vms > 1 else ():
        what = "host name" if key in NAME_KEYS else "ssh host keys"
        yield f"with {key}, the {vms} VMs can have the same {what}; without it, each gets its own"
