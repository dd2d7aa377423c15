"""The Ansible module lucos.luc.ve."""

import json
import os

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: ve
short_description: Make a virtual environment of LUC OS match its file
description:
  - Runs C(luc plan), and C(luc apply) if that would change anything. It runs on a host of the LUC, as root.
  - If somebody changes the VE between the two, nothing is applied.
options:
  path:
    description: The VE file on that host. Give this or I(content).
    type: path
  content:
    description: The text of the VE file. Files that it names need absolute paths on that host.
    type: str
  remove_vms:
    description: Allow a change that removes VMs which the file no longer has. Else such a change fails.
    type: bool
    default: false
  replace_disks:
    description: Allow a changed image to replace boot disks. Else such a change fails.
    type: bool
    default: false
  timeout:
    description: Stop waiting after this many seconds, and fail. The hosts go on.
    type: int
  executable:
    description: The command C(luc).
    type: path
    default: luc
attributes:
  check_mode: {description: Only plans., support: full}
  diff_mode: {description: Shows the old and the new file, and the plan., support: full}
"""

EXAMPLES = """
- name: The shop runs as its file says
  lucos.luc.ve:
    content: "{{ lookup('file', 'shop.luc') }}"
"""

RETURN = """
ve: {description: The name of the VE., type: str, returned: success}
added: {description: The VMs that start., type: list, returned: success}
removed: {description: The VMs that are removed., type: list, returned: success}
plan: {description: What changes, a line each., type: list, returned: success}
"""


def luc(module, *words):
    command = module.get_bin_path(module.params["executable"], required=True)
    code, out, err = module.run_command([command, *words, "-o", "json"], expand_user_and_vars=False)
    if code:
        # An apply that fails may have done a part.
        module.fail_json(msg=err.strip() or f"luc {words[0]} has failed", rc=code, changed=began(words, code))
    for line in err.splitlines():
        if line.startswith("warning: "):
            module.warn(line[len("warning: ") :])
    return json.loads(out)


def began(words, code):
    return words[0] == "apply" and code not in (2, 3, 5)


def lines_of(proposal):
    """Empty exactly if `luc apply` does nothing."""
    actions = (step["action"] for step in proposal["plan"]["actions"])
    return [
        *(f"{action['type']} {action.get('vm', '')}".strip() for action in actions),
        *(f"add the rule {rule['kind']}" for rule in proposal["rules_added"]),
        *(f"remove the rule {rule['kind']}" for rule in proposal["rules_removed"]),
        *proposal["settings"],
    ]


def diff_of(module, proposal, path, lines):
    name = proposal["ve"]
    before = "" if proposal["revision"] == "none" else luc(module, "info", name)["file"]
    with open(path, "rb") as file:
        data = file.read()
    after = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig", "replace")
    before, after = ("".join(f"{line}\n" for line in text.splitlines()) for text in (before, after))
    files = {"before_header": name, "after_header": name, "before": before, "after": after}
    return [files, {"prepared": "\n".join(lines)}]


def main():
    module = AnsibleModule(
        argument_spec={
            "path": {"type": "path"},
            "content": {"type": "str"},
            "remove_vms": {"type": "bool", "default": False},
            "replace_disks": {"type": "bool", "default": False},
            "timeout": {"type": "int"},
            "executable": {"type": "path", "default": "luc"},
        },
        required_one_of=[("path", "content")],
        mutually_exclusive=[("path", "content")],
        supports_check_mode=True,
    )
    given = module.params
    path = os.path.abspath(given["path"] or os.path.join(module.tmpdir, "content.luc"))
    if not given["path"]:
        with open(path, "w", encoding="utf-8") as file:
            file.write(given["content"] or "")
    proposal = luc(module, "plan", path)
    lines = lines_of(proposal)
    result = {key: proposal[key] for key in ("ve", "added", "removed")}
    result["plan"] = lines
    if lines and module._diff:
        result["diff"] = diff_of(module, proposal, path, lines)
    if proposal["removed"] and not given["remove_vms"]:
        gone = ", ".join(proposal["removed"])
        module.fail_json(msg=f"the file no longer has {gone}; remove_vms: true allows that", **result)
    reimaged = ", ".join(proposal.get("reimaged", ()))
    if reimaged and not given["replace_disks"]:
        module.fail_json(
            msg=f"{reimaged} would get a new boot disk; replace_disks: true allows that", **result
        )
    if lines and not module.check_mode:
        consent = ["--yes", "--replace-disks"] if reimaged else ["--yes"]
        timeout = [] if given["timeout"] is None else ["--timeout", str(given["timeout"])]
        luc(module, "apply", path, *consent, "--revision", proposal["revision"], *timeout)
    module.exit_json(changed=bool(lines), **result)


if __name__ == "__main__":
    main()
