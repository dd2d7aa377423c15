"""Shell commands that give each guest of a fleet its own name, host key and machine id.

They use builtins where they can: a process costs an emulated guest tens of milliseconds.
"""

from __future__ import annotations

from shlex import quote

from lucos.model import VmSpec
from lucos.model.names import host_name

# Wait for cloud-init, so that it neither changes the guest afterwards nor keeps running in clones.
AFTER_CLOUD_INIT = "[ ! -e /run/cloud-init/enabled ] || cloud-init status --wait >/dev/null || :\n"
_ANY_ID = "IFS=- read -r a b c d e </proc/sys/kernel/random/uuid; id=$a$b$c$d$e\n"
_MACHINE_ID = """\
[ -w /etc/machine-id ] || [ ! -e /etc/machine-id ] || umount /etc/machine-id
echo $id >/etc/machine-id
[ ! -f /var/lib/dbus/machine-id ] || echo $id >/var/lib/dbus/machine-id
[ ! -d /run/systemd/system ] || systemctl --no-block try-restart systemd-journald
"""
NEW_MACHINE_ID = _ANY_ID + _MACHINE_ID
# The mini guest has no /etc/os-release, and reads its name from the machine.
_NAME = """\
if [ -e /etc/os-release ]; then echo {name} >/etc/hostname; echo {name} >/proc/sys/kernel/hostname; fi
"""
_HOST_KEY = """\
if [ -e /etc/ssh/sshd_config ]; then
key=/etc/ssh/ssh_host_ed25519_key
rm -f /etc/ssh/ssh_host_*
{make}
fi
"""


def identity_script(spec: VmSpec, private_key: str = "", machine_id: str = "") -> str:
    """Set name, host key and machine id; the guest makes those that are not given."""
    machine = (f"id={machine_id}\n" if machine_id else _ANY_ID) + _MACHINE_ID
    if spec.cloud_init and not machine_id:
        return machine  # it has booted, so cloud-init has set the rest
    make = "ssh-keygen -q -t ed25519 -N '' -f $key"
    if private_key:
        make = f"(umask 077; printf %s {quote(private_key)} >$key); ssh-keygen -y -f $key >$key.pub"
    name = quote(host_name(spec.id.partition(".")[2]))
    return machine + _NAME.format(name=name) + _HOST_KEY.format(make=make)
