"""Debian's Ansible runs the collection, as the manual says, on a simulated cluster."""

import json
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from programs import INTEGRATIONS, run

from lucos.agent.catalog import TABLE
from lucos.api import requests
from lucos.api.client import Client
from lucos.common.errors import Refused
from lucos.model.vefile import VeFile

SHOP = '[ve]\nname = "shop"\nimage = "mini"\ntags = ["prod", "team=web"]\n[[vm]]\nname = "web"\ncount = 2\n'
PLAYBOOK = """
- hosts: localhost
  gather_facts: false
  tasks:
    - lucos.luc.ve:
        content: "{{ lookup('file', 'shop.luc') }}"
        remove_vms: "{{ remove | default(false) }}"
"""


@pytest.fixture(scope="session")
def ansible_home(tmp_path_factory):
    home = tmp_path_factory.mktemp("ansible")
    settings = {**os.environ, "ANSIBLE_HOME": str(home), "LC_ALL": "C.UTF-8"}
    run("ansible-galaxy", "collection", "install", "--offline", INTEGRATIONS / "ansible", env=settings)
    return home


@pytest.fixture(autouse=True)
def workplace(ansible_home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("LC_ALL", "C.UTF-8")
    monkeypatch.setenv("ANSIBLE_HOME", str(ansible_home))
    monkeypatch.setenv("ANSIBLE_REMOTE_TMP", str(tmp_path / "remote"))
    monkeypatch.setenv("ANSIBLE_INVENTORY_ANY_UNPARSED_IS_FAILED", "true")


def play(text, *options, code=0):
    Path("shop.luc").write_text(text)
    Path("site.yml").write_text(PLAYBOOK)
    return run("ansible-playbook", "site.yml", *options, code=code)


def test_a_playbook_applies_a_file_and_a_second_run_changes_nothing(agent):
    def vms():
        return sorted(agent.luc.fleet.running())

    checked = play(SHOP, "--check", "--diff")
    assert all(text in checked for text in ("changed=1", "+count = 2", "boot shop.web1")), checked
    assert vms() == []
    assert "changed=1" in play(SHOP)
    assert vms() == ["shop.web1", "shop.web2"]
    operations = Client().call(requests.Operations())
    assert "changed=0" in play(SHOP, "--diff")
    assert Client().call(requests.Operations()) == operations

    fewer = SHOP.replace("count = 2", "count = 1")
    assert "no longer has shop.web2" in play(fewer, code=2)
    assert len(vms()) == 2
    assert "-count = 2\n+count = 1" in play(fewer, "--diff", "-e", "remove=true")
    assert vms() == ["shop.web1"]
    assert "content.luc:7" in play(SHOP.replace("count", "cuont"), code=2)


def test_the_inventory_groups_by_tags_and_is_whole_or_fails(agent, monkeypatch):
    blog = SHOP.replace("shop", "blog").replace('"team=web"', '"a-b", "a.b"').replace("count = 2", "")
    for text in (SHOP, blog, blog.replace("blog", "trial").replace("prod", "test")):
        Client().call(requests.Run(file=VeFile(text)))
    Path("luc.yml").write_text("plugin: lucos.luc.vms\ntags: [prod]\n")
    assert "no group tag_a_b" in run("ansible-inventory", "-i", "luc.yml", "--list", "--output", "all.json")
    found = json.loads(Path("all.json").read_text())
    assert found["tag_prod"]["hosts"] == found["luc"]["hosts"] == ["blog.web", "shop.web1", "shop.web2"]
    assert found["tag_team_web"]["hosts"] == found["ve_shop"]["hosts"] == ["shop.web1", "shop.web2"]
    assert "blog.web" in found[f"host_{agent.luc.fleet.where('blog.web')}"]["hosts"]
    assert "tag_a_b" not in found

    async def connect(_context, request):
        asked.append(request)
        raise Refused("a simulated guest has no ssh server")

    asked = []
    monkeypatch.setitem(TABLE, requests.Connect, replace(TABLE[requests.Connect], handler=connect))
    run("ansible", "-i", "luc.yml", "blog.web", "-m", "raw", "-a", "true", code=4)
    assert asked[:1] == [requests.Connect("blog.web", 22)]

    agent.luc.registry.unavailable = True
    assert "registry" in run("ansible-inventory", "-i", "luc.yml", "--graph", code=1)
    Path("luc.yml").write_text("plugin: lucos.luc.vms\ntag: [prod]\n")
    assert "no option tag" in " ".join(run("ansible-inventory", "-i", "luc.yml", "--graph", code=1).split())
