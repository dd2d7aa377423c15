"""Shell scripts that change a cloud guest after its first boot.

cloud-init applies network settings once per instance id, and a new id reruns all user data. Its `updates`
do not help. They read the seed, which is stale after a hot-plug, and overwrite manual edits at each boot.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Mapping
from hashlib import sha256
from shlex import join, quote
from typing import Any

from lucos.environments.workflows.fleets.guest_identity import NEW_MACHINE_ID

Ethernets = Mapping[str, Mapping[str, Any]]

_STATE = "#!/bin/sh\nset -e\ncd /var/lib/cloud/instance\n"
# A reboot inside the guest reads the same seed again. A guest without a digest is new, or was set up by an
# earlier release: its own files show whether it has the settings.
_UNLESS_CURRENT = """\
if grep -qsx {seed} luc-seed; then exit; fi
echo {seed} >luc-seed
has() {{
for word; do grep -RqsiwE "$word" /etc/netplan /etc/network/interfaces* /etc/sysconfig/network* \\
/etc/NetworkManager/system-connections /etc/systemd/network /etc/udev/rules.d || return; done
}}
if [ ! -e luc-network ] && has {words}; then echo {digest} >luc-network; fi
if grep -qsx {digest} luc-network; then exit; fi
[ ! -e /etc/network/interfaces.d/50-cloud-init ] || ifdown -a --exclude=lo || :
"""
_DHCP = "dhcp4: true|inet dhcp|BOOTPROTO=dhcp4?|method=auto|DHCP=(ipv4|yes)"
# cloud-init's library knows the guest's network manager. `netplan apply` needs D-Bus, which starts later.
_APPLY = """\
echo unfinished >luc-network
read -r python <"$(command -v cloud-init)"
${{python#??}} - {config} <<'END'
import json, subprocess, sys, time
from cloudinit.stages import Init

config, init = json.loads(sys.argv[1]), Init(ds_deps=[])
init.read_cfg()
if {{"config", "version"}} & set(init.cfg.get("network") or ()):
    sys.exit()  # the guest manages its own network

def wait_for(words):
    for _ in range(30):
        shown = subprocess.check_output(["ip", "address"]).decode().split()
        missing = [word for word in words if word not in shown]
        if not missing:
            return
        time.sleep(1)
    sys.exit(missing[0] + " did not appear")

nics = config["ethernets"].values()
addresses = [address for nic in nics for address in nic.get("addresses", ())[:1]]
wait_for([nic["match"]["macaddress"] for nic in nics])
init.distro.networking.settle()
init.distro.networking.apply_network_config_names(config)
networkd = not subprocess.call("systemctl -q is-active systemd-networkd", shell=True)
init.distro.apply_network_config(config, bring_up=not networkd)
if networkd:
    for nic in nics:  # networkd may keep the old settings
        device = ["dev", nic["set-name"]]
        shown = subprocess.check_output(["ip", "-4", "address", "show"] + device).decode().split()
        if nic.get("addresses", ["dynamic"])[0] not in shown:
            subprocess.call(["ip", "-4", "address", "flush"] + device)
        subprocess.call(["ip", "-4", "route", "flush", "exact", "0/0", "proto", "static"] + device)
    subprocess.check_call(["systemctl", "restart", "systemd-networkd"])
wait_for(addresses)
END
echo {digest} >luc-network
"""
# Boot hooks run before the modules, and cloud-init skips each module that has a file in sem.
_COPIED = """\
[ ! -e luc-copied ] || exit 0
for origin in {origins}; do for done in /var/lib/cloud/instances/"$origin"/sem/config_*; do
case ${{done##*/}} in config_ssh|config_set_hostname|'config_*') ;; *) : >"sem/${{done##*/}}";; esac
done; done
{machine_id}: >luc-copied
"""


def network_script(ethernets: Ethernets, *, at_boot: bool) -> str:
    """Apply these network settings. `at_boot`: only if they have changed."""
    # Name servers depend on the host on which the VM starts.
    settings: list[dict[str, Any]] = [{**nic, "nameservers": None} for nic in ethernets.values()]
    digest = sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()
    words = [nic["match"]["macaddress"] for nic in settings]
    words += [nic.get("addresses", [_DHCP])[0].partition("/")[0] for nic in settings]
    words += [nic["routes"][-1]["via"] for nic in settings if "routes" in nic]
    check = _UNLESS_CURRENT.format(seed=secrets.token_hex(8), words=join(words), digest=digest)
    config = quote(json.dumps({"version": 2, "ethernets": ethernets}))
    return _STATE + (check if at_boot else "") + _APPLY.format(config=config, digest=digest)


def copy_script(origins: Iterable[str]) -> str:
    """Give a copied disk a new machine id, and skip what has run once in the instances `origins`."""
    return _STATE + _COPIED.format(origins=join(origins), machine_id=NEW_MACHINE_ID)
