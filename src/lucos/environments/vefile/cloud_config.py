"""Finds #cloud-config settings that parse but have no effect in a guest."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from lucos.common.typos import did_you_mean
from lucos.model import CloudInit

# The keys of cloud-init's schema, and the legacy keys that it still reads.
_KEYS = """
    allow_public_ssh_keys ansible apk_repos apt apt_ftp_proxy apt_http_proxy apt_https_proxy apt_mirror
    apt_mirror_search apt_pipelining apt_preserve_sources_list apt_proxy apt_reboot_if_required apt_sources
    apt_update apt_upgrade authkey_hash autoinstall bootcmd byobu_by_default ca-certs ca_certs chef chpasswd
    cloud_config_modules cloud_final_modules cloud_init_modules create_hostname_file debconf_selections
    device_aliases disable_ec2_metadata disable_root disable_root_opts disk_setup drivers fan final_message
    fqdn fs_setup groups growpart grub-dpkg grub_dpkg hostname keyboard landscape launch-index locale
    locale_configfile lxd manage_etc_hosts manage_resolv_conf mcollective merge_how merge_type migrate
    mount_default_fields mounts no_ssh_fingerprints ntp output package_reboot_if_required package_update
    package_upgrade packages password phone_home power_state prefer_fqdn_over_hostname preserve_hostname
    puppet random_seed reporting resize_rootfs resolv_conf rh_subscription rpi rsyslog runcmd salt_minion snap
    spacewalk ssh ssh_authorized_keys ssh_deletekeys ssh_fp_console_blacklist ssh_genkeytypes ssh_import_id
    ssh_key_console_blacklist ssh_keys ssh_publish_hostkeys ssh_pwauth ssh_quiet_keygen swap system_info
    timezone ubuntu_advantage ubuntu_pro updates user users vendor_data version wireguard write_files
    yum_repo_dir yum_repos zypper
"""
KEYS = frozenset(_KEYS.split())
_ADDRESSES = "vm.address and vm.gateway give a VM a fixed address"
_ELSEWHERE = {
    "network": _ADDRESSES,
    "network-interfaces": _ADDRESSES,
    "ethernets": _ADDRESSES,
    "public-keys": "write them in cloud-init.ssh_keys",
    "local-hostname": "a guest has the name of its VM, unless you write hostname",
    "instance-id": "each VM gets its own instance-id",
    "datasource": "only the image can set it",
    "datasource_list": "only the image can set it",
}
_UNKNOWN_MAX = 10
_TRUE = ("true", "1", "on", "yes")


class Config(NamedTuple):
    """One part of user-data. `written` lists its keys, including duplicates."""

    values: dict[Any, Any]
    written: list[str]
    where: str
    merges: bool


def config_warnings(configs: Sequence[Config], cloud_init: CloudInit) -> Iterator[str]:
    """Warnings about the merged parts. A key in a later part replaces the same key in an earlier part."""
    merged: dict[Any, Any] = {}
    own_merging = False
    for config in configs:
        merges = config.merges or not config.values.keys().isdisjoint(("merge_how", "merge_type"))
        own_merging |= merges
        yield from (config.where + warning for warning in _of_keys(config))
        for key, value in config.values.items():
            if not merges and isinstance(value, list) and isinstance(merged.get(key), list):
                yield f"{config.where}{key} replaces that of an earlier part; write one list, or merge_how"
        merged |= config.values
    if not own_merging:
        yield from _of_accounts(merged, cloud_init)
    if not reads_vendor_data(merged):
        yield "without vendor_data, guests lack cloud-init.user, their host key and the names of other VMs"


def reads_vendor_data(config: Mapping[Any, Any]) -> bool:
    vendor = config.get("vendor_data")
    return not isinstance(vendor, dict) or is_true(vendor.get("enabled", True))


def _of_keys(config: Config) -> Iterator[str]:
    for key, times in Counter(config.written).items():
        if times > 1 and key != "<<":
            yield f"{key} appears {times} times, and only the last one counts"
    for key in [str(key) for key in config.values if key not in KEYS][:_UNKNOWN_MAX]:
        if key in _ELSEWHERE:
            yield f"cloud-init ignores {key} there; {_ELSEWHERE[key]}"
        else:
            yield f"cloud-init knows no key {key[:60]}{did_you_mean(key[:60], KEYS)}"
    for key in ("bootcmd", "runcmd"):
        commands = config.values.get(key) or []
        if not isinstance(commands, list):
            yield f"{key} must be a list, or none of it runs"
            continue
        for number, command in enumerate(commands, 1):
            if not isinstance(command, str | list | None):
                yield f"none of {key} runs, as its command {number} is not a YAML string; put it in quotes"
                break


def _of_accounts(config: Mapping[Any, Any], cloud_init: CloudInit) -> Iterator[str]:
    """cloud-init gives keys, and `password`, to the image's default account alone."""
    user = config.get("user", cloud_init.user)
    name = user.get("name", cloud_init.user) if isinstance(user, dict) else user
    if cloud_init.user and isinstance(name, str) and name != cloud_init.user:
        yield f"its user {name} replaces cloud-init.user"
    keys = {
        "cloud-init.ssh_keys": cloud_init.ssh_keys,
        "ssh_authorized_keys": config.get("ssh_authorized_keys"),
    }
    if cloud_init.ssh_keys and not is_true(config.get("allow_public_ssh_keys", True)):
        yield "with allow_public_ssh_keys off, cloud-init.ssh_keys open no account"
    given = [key for key, value in keys.items() if value]
    opens_root = not is_true(config.get("disable_root", cloud_init.user != "root"))
    if given and name == "root" and not opens_root:
        yield f"{' and '.join(given)} open no account: root needs disable_root: false"
    if user or _has_default(config.get("users", "default")):
        return
    if lost := ([] if opens_root else given) + (["password"] if config.get("password") else []):
        yield (
            f"its users lack default, so there is no account for {' and '.join(lost)}; "
            "add - default to users, or name the account in cloud-init.user"
        )


def _has_default(users: object) -> bool:
    if isinstance(users, dict):
        return isinstance(users.get("default"), dict) or is_true(users.get("default"))
    for user in users if isinstance(users, list) else [users]:
        if isinstance(user, dict) and user.get("name", "default") == "default":
            return True
        names = re.split(r"\s*,\s*", user.strip()) if isinstance(user, str) else user
        if isinstance(names, list) and "default" in names:
            return True
    return False


def is_true(value: object) -> bool:
    return isinstance(value, str | int) and str(value).strip().lower() in _TRUE
