"""Copies of a guest get their own host name and host keys, or the user learns what stays."""

import json

import pytest

from lucos.environments.backups.contents import copy_of
from lucos.environments.rename.specs import renamed
from lucos.environments.vefile.each_site import Template
from lucos.environments.vefile.identity import copy_notes, for_copy, restore_notes
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import parse_fleet, parse_ve
from lucos.model.ve.rename import NameChange
from lucos.model.vefile import VeFile

C = "#cloud-config\n"
KEYS = "ssh_keys:\n  rsa_private: |\n    a\n\n    b\n# public\n  rsa_public: c\n"
MIME = (
    'MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary="x"\n\n--x\n\n{}--x\n\n#!/bin/sh\n{}--x--\n'
)
JINJA = f"## template: jinja\n{C}fqdn: {{{{ v1.local_hostname }}}}.example.net\n"


def file(data, head=""):
    vm = '[[vm]]\nname = "mx"\ncount = 1\n'
    return f'[ve]\nname = "mail"\nimage = "mini"\n{head}\n{vm}[cloud-init]\nuser_data = {json.dumps(data)}\n'


@pytest.mark.parametrize(
    ("data", "copied"),
    [
        (f"{C}hostname: mx\n{KEYS}# tools\npackages: [git]\n", f"{C}# tools\npackages: [git]\n"),
        (f"{C}'hostname': mx.example.net", f"{C}hostname: new.example.net\n"),
        (f"{C}preserve_hostname: yes\nssh_deletekeys: false\n", ""),
        (MIME.format(f"{C}hostname: mx\nlocale: C\n", "ls\n"), MIME.format(f"{C}locale: C\n", "ls\n")),
        (JINJA + KEYS, JINJA),
    ],
    ids=range(5),
)
def test_a_copy_loses_only_the_identity(data, copied):
    assert for_copy(data, "new") == copied
    assert not [*copy_notes(parse_ve(file(copied)).vms)]


@pytest.mark.parametrize(
    "data",
    [
        C + '{"hostname": "mx"}',
        f"{C}hostname: &name mx\nfinal_message: *name\n",
        f"{C}bootcmd: [hostnamectl hostname mx]\n",
        MIME.format(f"{C}hostname: mx\n", "cat <<END\nhostname: db\nEND\n"),
        "#include\nhttps://example.net/mx\n",
    ],
    ids=range(5),
)
def test_what_cannot_be_edited_is_named(data):
    assert for_copy(data, "new") == data
    assert "host name or ssh host keys" in next(copy_notes(parse_ve(file(data)).vms))


def test_a_copy_under_the_former_name_of_its_original_is_another_machine():
    ve = renamed(parse_ve(file(C + KEYS, 'disk = "fresh"')), NameChange("mail", "old"))
    (copy,) = copy_of(ve, "mail", ())[0].vms
    assert copy.instance_id != ve.vms[0].instance_id
    assert (copy.cloud_init.user_data, copy.cloud_init.copied) == ("", True)
    assert "luc rename mail.mx1" in next(restore_notes([copy]))


@pytest.mark.parametrize(("count", "warnings"), [(1, 0), (20, 2)])
def test_a_fleet_is_warned_of_a_shared_identity(count, warnings):
    reading = ReadOptions()
    parse_fleet(file(f"{C}hostname: mx\n{KEYS}"), reading=reading, count=count)
    assert len(reading.warnings) == warnings


def test_a_rollout_is_warned_of_shared_host_keys():
    for keys in ("", KEYS):
        text = file(C + "hostname: {{ site.name }}\n" + keys, 'each_site = "lyon"')
        assert Template(VeFile(text)).shares_host_keys == bool(keys)
