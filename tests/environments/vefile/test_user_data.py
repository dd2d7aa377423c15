"""Our checks of [cloud-init], and our seeds, against the code of Debian's package cloud-init.

The package is only unpacked, so nothing of it ever starts.
"""

from __future__ import annotations

import json
import subprocess
from base64 import b64encode
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from lucos.common.errors import InputError
from lucos.environments.vefile.cloud_config import KEYS
from lucos.environments.vefile.options import ReadOptions
from lucos.environments.vefile.reader import parse_ve
from lucos.hypervisors.cloud_init import seed_files
from lucos.model import CloudInit, VmSpec

LIBRARIES = (
    "yaml jinja2 markupsafe jsonpatch json-pointer configobj six requests urllib3 idna certifi chardet"
    " charset-normalizer"
)
KEY = "ssh-ed25519 " + b64encode(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + bytes(range(32))).decode()
VE = '[ve]\nname = "site"\nimage = "debian"\n[[vm]]\nname = "web"\n'
Guests = Callable[[list[VmSpec]], list[dict[str, Any]]]
C = "#cloud-config\n"


def mime(*parts: tuple[str, str]) -> str:
    body = "".join(f"--cut\nContent-Type: text/{kind}\n\n{text}\n" for kind, text in parts)
    return f'MIME-Version: 1.0\nContent-Type: multipart/mixed; boundary="cut"\n\n{body}--cut--\n'


GOOD = ("cloud-config", "packages: [git]")
WORKING = [
    f"{C}packages: [git]\n",
    f"{C}# nothing yet\n",
    f"{C}hostname: café\n",
    f"{C}runcmd:\n- 'echo a: b'\n- [ls, 1]\n-\n",
    f"{C}users: [default, {{name: kim}}]\n",
    f"{C}users: kim,default\n",
    f"{C}users: {{default: true}}\n",
    f"{C}users: [{{shell: /bin/sh}}]\n",
    f"{C}users: [kim]\nuser: lee\n",
    f"{C}users: []\ndisable_root: false\n",
    f"{C}final_message: 'MIME-Version: 1.0'\n",
    "#!/bin/sh\r\ntrue\r\n",
    "#! /usr/bin/env sh\ntrue\n",
    "#cloud-boothook\n#!/bin/sh\ntrue\n",
    "#cloud-config-archive\n- 'fqdn: a'\n- {type: text/x-shellscript, content: \"#!/bin/sh\\ntrue\"}\n",
    f"## template: jinja\n{C}hostname: {{{{ v1.local_hostname }}}}\n",
    f"## template: jinja\n{C}{{% if v1 %}}\nhostname: a\n{{% endif %}}\n",
    mime(GOOD, ("x-shellscript", "#!/bin/sh\ntrue"), ("plain", f"{C}hostname: a")),
]
# Each text, and what luc says of it.
REFUSED = {
    f"{C}bootcmd: [ls]\nhostname: !text a\n": "line 3 is not valid YAML: could not determine a constructor",
    f"{C}- ls\n": "line 2 must begin a key with its value",
    f"{C}packages:git\n": "line 2 must begin a key with its value",
    f"{C}final_message: 2031-02-30\n": "day .*out of range|day 30 must be in range",
    f"{C}hostname: {{{{ name }}}}\n": "line 2 is not valid YAML: found unhashable key",
    f"{C}hostname: a\n---\nfqdn: b\n": "line 3 is not valid YAML",
    "#cloud-config:\n\thostname: a\n": "line 2 is not valid YAML",
}
WARNED = {
    f"{C}final_message: 'MIME-Version: 1.0\n": "is not valid YAML",
    f"{C}users: [{{name: kim}}]\n": "no account for cloud-init.ssh_keys",
    f"{C}users: []\n": "no account for cloud-init.ssh_keys",
    f"{C}users:\n": "no account for cloud-init.ssh_keys",
    f"{C}users: {{default: false, kim: true}}\n": "no account for cloud-init.ssh_keys",
    f"{C}user: root\n": "root needs disable_root: false",
    f"{C}allow_public_ssh_keys: false\n": "open no account",
    f"{C}runcmd:\n- ls\n- echo a: b\n": "none of runcmd runs, as its command 2 is not a YAML string",
    f"{C}bootcmd: [true]\n": "none of bootcmd runs",
    f"{C}runcmd: ls\n": "runcmd must be a list",
    "  #!/bin/sh\n  true\n": "white space before its #!",
    "#!sh\ntrue\n": "whole path",
    "#cloud-boothook\ntrue\n": "lacks a line such as #!/bin/sh",
    "#upstart-job\nexec true\n": "no use for the type upstart-job",
    "#cloud-config-archive\npackages: [git]\n": "must begin a list",
    "#cloud-config-archive\n- 'a: [b'\n": "entry 1, its line 1 is not valid YAML",
    "## template: jinja\npackages: [git]\n": "cannot tell what it is",
    "## template: jinja\n\n#!/bin/sh\ntrue\n": "white space before its #!",
    f"## template: jinja\n{C}- {{{{ v1.local_hostname }}}}\n": "must begin a key",
    mime(GOOD, ("x-shellscript", "true")): "part 2, the script will not run",
    mime(GOOD, ("x-shellscript", "\n#!/bin/sh")): "part 2, the script will not run",
    mime(GOOD, ("cloud-config", "- ls")): "part 2, its line 1 must begin a key",
    mime(GOOD, ("cloud-config", "hostname: café")): "needs Content-Transfer-Encoding: base64",
    mime(GOOD, ("plain", "hostname: a")): "part 2, cloud-init cannot tell what it is",
    mime(GOOD, ("yaml", f"{C}hostname: a")): "no use for the type yaml",
}


@pytest.fixture(scope="module")
def unpacked(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = request.config.cache.mkdir("cloud-init")
    if not (root / "whole").exists():
        folder = tmp_path_factory.mktemp("packages")
        names = ["cloud-init", *(f"python3-{name}" for name in LIBRARIES.split())]
        subprocess.run(["apt-get", "-q", "download", *names], cwd=folder, check=True, timeout=600)
        for package in folder.glob("*.deb"):
            subprocess.run(["dpkg-deb", "-x", package, root], check=True)
        (root / "whole").touch()
    return root


@pytest.fixture(scope="module")
def guests(unpacked: Path) -> Guests:
    def ask(vms: list[VmSpec]) -> list[dict[str, Any]]:
        done = subprocess.run(
            ["/usr/bin/python3", Path(__file__).with_name("cloud_init_probe.py"), unpacked],
            input=json.dumps([seed_files(vm) for vm in vms]),
            env={"PYTHONPATH": str(unpacked / "usr/lib/python3/dist-packages"), "PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=600,
        )
        assert done.returncode == 0, done.stderr
        return list(json.loads(done.stdout))

    return ask


def read(
    data: str = "", *, vm: str = "", keys: tuple[str, ...] = (KEY,), user: str = ""
) -> tuple[VmSpec, str]:
    """The VM, and the warnings."""
    reading = ReadOptions()
    fields = {"user_data": data, "ssh_keys": keys, "user": user}
    table = "".join(f"{key} = {json.dumps(value)}\n" for key, value in fields.items())
    (spec,) = parse_ve(f"{VE}{vm}\n[cloud-init]\n{table}", reading=reading).vms
    return spec, "\n".join(reading.warnings)


def told(data: str) -> VmSpec:
    return VmSpec("site.web", "site", "debian", cloud_init=CloudInit(data, (KEY,)))


def test_luc_is_silent_where_cloud_init_does_all(guests: Guests) -> None:
    for data, guest in zip(WORKING, guests([*map(told, WORKING)]), strict=True):
        assert (read(data)[1], guest["complaints"], bool(guest["opened"])) == ("", [], True), data


def test_a_tag_that_only_older_guests_accept_gets_a_warning() -> None:
    assert "remove the tag" in read(f"{C}hostname: !!python/unicode café\n")[1]


def test_what_luc_refuses_has_no_effect_at_all(guests: Guests) -> None:
    for (data, said), guest in zip(REFUSED.items(), guests([*map(told, REFUSED)]), strict=True):
        with pytest.raises(InputError, match=f"cloud-init.user_data: .*({said})"):
            read(data)
        assert guest["complaints"], data
        assert not guest["keys"], data


def test_luc_warns_where_cloud_init_fails_in_part(guests: Guests) -> None:
    for (data, said), guest in zip(WARNED.items(), guests([*map(told, WARNED)]), strict=True):
        assert said in read(data)[1], data
        assert guest["complaints"] or not guest["opened"], data


def test_of_two_lists_only_the_last_counts(guests: Guests) -> None:
    first, last = ("cloud-config", "runcmd: [one]"), ("cloud-config", "runcmd: [two]")
    merging = ("cloud-config", "runcmd: [two]\nmerge_how: 'dict(recurse_array,no_replace)+list(append)'")
    texts = [f"{C}runcmd: [one]\nruncmd: [two]\n", mime(first, last), mime(first, merging)]
    for data, guest in zip(texts, guests([*map(told, texts)]), strict=True):
        assert ("runcmd" in read(data)[1]) == ("one" not in guest["runcmd"]), data


def test_luc_knows_the_keys_that_cloud_init_knows(unpacked: Path) -> None:
    (file,) = unpacked.rglob("schema-cloud-config-v1.json")
    schema = json.loads(file.read_text())
    parts = [schema["$defs"][part["$ref"].rpartition("/")[2]] for part in schema["allOf"]]
    known = {key for part in parts for key in part.get("properties", ())}
    assert len(known) > 60
    assert known <= KEYS
    assert "network" not in known
    assert "ignores network there; vm.address" in read(f"{C}network: {{version: 2}}\n")[1]
    assert "no key write-files; did you mean write_files?" in read(f"{C}write-files: []\n")[1]


def test_the_keys_open_the_account_that_the_file_names(guests: Guests) -> None:
    names = ["Kim.Lee", "root", "build$", "3rd-shift"]
    vms = [read(f"{C}users: [other]\n", user=name) for name in names]
    assert [guest["opened"] for guest in guests([vm for vm, _ in vms])] == [[name] for name in names]
    assert not any(warnings for _, warnings in vms)
    for name in ("-r", "1000", "a b", "a:b", "..", "a" * 33):
        with pytest.raises(InputError, match="is not the name of a user"):
            read(user=name)


@pytest.mark.parametrize("kind", ["ed25519", "ecdsa", "rsa"])
def test_a_key_gets_a_warning_if_openssh_cannot_read_it(kind: str, tmp_path: Path) -> None:
    bits = ["-b", "1024"] if kind == "rsa" else []
    subprocess.run(["ssh-keygen", "-q", "-N", "", "-t", kind, *bits, "-f", tmp_path / "id"], check=True)
    name, data = (tmp_path / "id.pub").read_text().split()[:2]
    for key in (f"{name} {data}", f"{name} {data[:-8]}", f"{name} {data[:-5]}", f"ssh-dss {data}"):
        asked = subprocess.run(["ssh-keygen", "-l", "-f", "-"], input=key, text=True, capture_output=True)
        assert bool(read(keys=(key,))[1]) == bool(asked.returncode), key


def test_merges_that_grow_at_each_level_end_quickly() -> None:
    levels = "".join(f"k{n + 1}: &k{n + 1} {{<<: [*k{n}, *k{n}], a{n}: 1}}\n" for n in range(300))
    with pytest.raises(InputError, match="merges more than 100,000 keys"):
        read(f"{C}k0: &k0 {{a: 1}}\n{levels}")


def test_routes_of_a_guest(guests: Guests) -> None:
    card = '[[vm.card]]\nlan = "{}"\nmac = "52:54:00:00:00:0{}"\n'
    vm, _ = read(
        vm=card.format("dhcp", 1)
        + card.format("rented", 2)
        + 'address = "203.0.113.9/32"\ngateway = "192.0.2.254"\n'
        + card.format("back", 3)
        + 'address = "198.51.100.0/31"\ngateway = "198.51.100.1"\n'
    )
    guest, alone = guests([vm, replace(vm, cards=vm.cards[1:2])])
    dhcp, rented, back = guest["netplan"].values()
    assert rented["routes"][-1] == {"to": "0.0.0.0/0", "via": "192.0.2.254", "on-link": True}
    assert 100 < back["routes"][0]["metric"] < dhcp["dhcp4-overrides"]["route-metric"]
    assert "Destination=192.0.2.254/32" in "".join(alone["networkd"].values())
