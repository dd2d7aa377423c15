"""The Ansible inventory lucos.luc.vms."""

import json
import re
import shlex
import subprocess

from ansible.errors import AnsibleParserError
from ansible.plugins.inventory import BaseInventoryPlugin, Constructable
from ansible.utils.unsafe_proxy import wrap_var

DOCUMENTATION = """
name: vms
short_description: The VMs of LUC OS, in groups by tag, VE and host
description:
  - The name of its file ends with C(luc.yml) or C(luc.yaml).
  - All VMs are in the group C(luc), and in C(tag_TAG), C(ve_VE) and C(host_HOST).
  - ssh reaches them through C(luc forward), so they need no uplink.
extends_documentation_fragment: [constructed]
options:
  plugin:
    description: Marks the file as one of this inventory.
    required: true
    choices: [lucos.luc.vms]
  command:
    description: What runs C(luc), such as C(ssh root@h1 luc).
    type: str
    default: luc
  tags:
    description: Only the VMs of VEs that have all of these tags.
    type: list
    elements: str
    default: []
  stopped:
    description: Also list the VMs that are stopped.
    type: bool
    default: false
"""

EXAMPLES = """
plugin: lucos.luc.vms
command: ssh root@h1 luc
tags: [prod]
"""

TIMEOUT_S = 120
FACTS = ("ve", "state", "node", "cpu", "memory_mib", "image", "address", "owner", "tags")


class InventoryModule(BaseInventoryPlugin, Constructable):
    NAME = "lucos.luc.vms"

    def verify_file(self, path):
        return super().verify_file(path) and path.endswith(("luc.yml", "luc.yaml"))

    def parse(self, inventory, loader, path, cache=True):
        super().parse(inventory, loader, path, cache)
        given = self._read_config_data(path)
        if unknown := sorted(set(given) - set(self.get_options())):
            # A mistyped `tags` would select all VMs.
            raise AnsibleParserError(f"{path}: there is no option {unknown[0]}")
        command, wanted = (
            shlex.split(self.get_option("command")),
            {tag.lower() for tag in self.get_option("tags")},
        )
        rows = [row for row in self._rows(command) if wanted <= set(row["tags"])]
        groups = self._groups(rows)
        proxy = shlex.join(command).replace("%", "%%") + " forward - %h:%p"
        inventory.add_group("luc")
        inventory.set_variable("luc", "ansible_ssh_common_args", shlex.join(["-o", f"ProxyCommand={proxy}"]))
        for row in rows:
            vm, strict = row["id"], self.get_option("strict")
            inventory.add_host(vm, "luc")
            for fact in FACTS:
                inventory.set_variable(vm, f"luc_{fact}", wrap_var(row[fact]))  # never a template
            for name in _names(row):
                if name in groups:
                    inventory.add_child(inventory.add_group(groups[name]), vm)
            facts = inventory.get_host(vm).get_vars()
            self._set_composite_vars(self.get_option("compose"), facts, vm, strict)
            self._add_host_to_composed_groups(self.get_option("groups"), facts, vm, strict)
            self._add_host_to_keyed_groups(self.get_option("keyed_groups"), facts, vm, strict)

    def _rows(self, command):
        words = [*command, "ps", *["--all"] * self.get_option("stopped"), "-o", "json"]
        try:
            ran = subprocess.run(
                words, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8", timeout=TIMEOUT_S
            )
            # luc warns if the list lacks VMs or tags. A playbook must not take that for all.
            if ran.returncode or re.search("^warning: ", ran.stderr, re.MULTILINE):
                raise AnsibleParserError(f"{shlex.join(words)}: {ran.stderr.strip()}")
            return json.loads(ran.stdout)
        except (OSError, ValueError, subprocess.TimeoutExpired) as error:
            raise AnsibleParserError(f"{shlex.join(words)}: {error}") from None

    def _groups(self, rows):
        """The group of each name. Names that would share one get none, or a play would hit the wrong VMs."""
        names = {}
        for name in sorted({name for row in rows for name in _names(row)}):
            names.setdefault(re.sub(r"[^A-Za-z0-9_]", "_", name), []).append(name)
        for group, mine in names.items():
            if mine[1:]:
                self.display.warning(f"there is no group {group}, as it could mean {' or '.join(mine)}")
        return {mine[0]: group for group, mine in names.items() if not mine[1:]}


def _names(row):
    host = [f"host {row['node']}"] if row["node"] else []
    return [f"ve {row['ve']}", *host, *(f"tag {tag}" for tag in row["tags"])]
