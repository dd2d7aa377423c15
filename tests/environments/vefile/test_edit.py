"""Edits of stored VE files change what was asked, in any layout, and nothing else."""

from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from lucos.agent.clones.drafts import draft_of
from lucos.api.requests import Clone
from lucos.common.errors import LucError
from lucos.environments.placement import with_rules
from lucos.environments.rename.specs import renamed
from lucos.environments.vefile.edit import edited
from lucos.environments.vefile.options import reading_of
from lucos.environments.vefile.reader import parse_fleet, parse_ve
from lucos.environments.vefile.recorded import current_text, recorded_file
from lucos.environments.vefile.text import VeText
from lucos.environments.workflows.remove import only
from lucos.model import DataDisk, Restart
from lucos.model.ve.backup import Schedule
from lucos.model.ve.edits import DiskEdit, Edits, NicEdit, PortEdit
from lucos.model.ve.rename import NameChange
from lucos.model.vefile import VeFile

SHOP = """\
# The shop
[ve]
name = "shop"
image = "mini"

# Front ends
[[vm]]
name = "web"
count = 3
lan = "office"
address = "192.0.2.10/24"

# The database
[[vm]]
name = "db"
memory_mib = 512  # measured
allow = [
  "tcp/22",  # admins
  "tcp/5432",
]

# For customers
[[publish]]
port = 443
to = "web:8443"

[constraints]
plasma = '''
spread(web[1..3]);
~5 ban(db, @h1);
'''
"""
INLINE = """\
# The shop
ve = { name = "shop", image = "mini" }  # all of it
vm = [
  { name = "web", count = 3, card = [{ lan = "office" }] },  # Front ends
  { name = "db", cpu = "host", limits.cpu_pct = 50 },
]
reliability.heartbeat_s = 5
publish = [{ port = 443, to = "web" }]"""
SCATTERED = """\
[[vm]]
  name = "web"  # Front ends
  count = 3
  [[vm.card]]
    lan = "office"
[ve]
name = "shop"
image = "mini"
[network]
# The database
[[vm]]
name = "db"
[vm.limits]
cpu_pct = 50
[cloud-init]
user_data = '''
#!/bin/sh
cat <<END

# a section
[main]
END
'''
"""


def edit(ve, vm="", **edits):
    return edited(ve, [each for each in ve.vms if vm in ("", each.id[5:])], Edits(**edits)).ve


def meaning(ve):
    rules = (replace(r, label="", vms=(*sorted(r.vms),), nodes=(*sorted(r.nodes),)) for r in ve.constraints)
    vms = tuple(replace(vm, unset=()) for vm in ve.vms)
    return with_rules(replace(ve, source="", vms=vms, constraints=tuple(rules)))


def test_only_the_edited_lines_change():
    ve = edit(parse_ve(SHOP), "db", memory_mib=1024, cpu=2, allow_remove=("tcp/5432",))
    assert ve.source == SHOP.replace("512", "1024").replace('  "tcp/5432",\n]\n', "]\ncpu = 2\n")


OFFICE = """\
[ve]
name = 'shop'  # ours
image = 'mini'

# Mail
[[vm]]
  name = 'mail'
  # for the filter
  memory='2G'   # at most 8
  disk = "20 GiB"
  [[vm.card]]
  lan = 'office'  # inside
  filter = true

[[disk]]
name = 'spool'  # grows
vm = 'mail'
size = "1 TB"  # paid

# Files
[[vm]]
name = 'files'
memory_mib = 1_024

[backup]
every = '6 h'  # agreed

[[disk]]
name = 'homes'
vm = 'files'
size_gib = 9
# size_gib = 90
"""


@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("seed", range(3))
def test_edits_in_any_order_change_only_the_lines_of_their_keys(seed, end):
    logs = '\n[[disk]]\nname = "logs"\nvm = "mail"\nsize_gib = 1\n'
    steps = [
        ("mail", {"memory_mib": 2560}, "'2G'", "'2560M'"),
        ("mail", {"disk_gib": 30}, "20 GiB", "30 GiB"),
        ("mail", {"cpu": 2}, "  [[vm.card", "  cpu = 2\n  [[vm.card"),
        ("mail", {"nics": (NicEdit(1, lan="dmz"),)}, "office", "dmz"),
        ("mail", {"disks": (DiskEdit("spool", 2048),)}, "1 TB", "2 TB"),
        ("mail", {"disks": (DiskEdit("logs", 1),)}, "= 90\n", f"= 90\n{logs}"),
        ("files", {"memory_mib": 2048}, "1_024", "2_048"),
        ("", {"backup": Schedule(every="2 h")}, "6 h", "2 h"),
    ]
    text, ve = OFFICE, parse_ve(VeFile(OFFICE.replace("\n", end)).text)
    for vm, edits, old, new in Random(seed).sample(steps, len(steps)):
        ve, text = edit(ve, vm, **edits), text.replace(old, new)
        assert recorded_file(ve).text == text.replace("\n", end)
    ve = renamed(ve, NameChange("shop", "firm", "files", "nas"))
    assert ve.source == text.replace("shop", "firm").replace("files", "nas").replace("\n", end)


def test_an_attached_disk_and_a_clone_leave_the_other_lines_alone():
    ve = parse_ve(OFFICE + "\n[cloud-init]\n")
    mail, files = ve.vms
    attached = replace(ve, vms=(replace(mail, disks=(*mail.disks, DataDisk("logs", 1))), files))
    assert current_text(attached).startswith(OFFICE)
    expected = ve.source.replace("[backup]\nevery = '6 h'  # agreed\n\n", "").replace("shop", "t")
    clone = draft_of(ve, Clone("shop", "t"), (), Random(0)).clone
    assert clone.source == expected.replace("spool", "spool-t").replace("homes", "homes-t")


def test_one_vm_of_a_group_changes_alone():
    before = parse_ve(SHOP)
    after = parse_ve(edit(before, "web2", cpu=4).source)
    vms = tuple(replace(vm, cpu=4) if vm.id == "shop.web2" else vm for vm in before.vms)
    assert meaning(after) == meaning(replace(before, vms=vms))
    assert '# The database\n[[vm]]\nname = "db"' in after.source


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2))])
@pytest.mark.parametrize("text", [SHOP, SHOP.replace("\n", "\r\n"), INLINE, SCATTERED], ids=range(4))
def test_after_random_edits_the_file_says_what_the_record_has(text, seed):
    random, ve, done = Random(seed), parse_ve(text), 0
    choices = {
        "cpu": [1, 2],
        "memory_mib": [96, 256],
        "disks": [(DiskEdit(name, 5, remove),) for name in "ab" for remove in (False, False, True)],
        "nics": [(NicEdit(lan="dmz"),), (NicEdit(1, remove=True),), (NicEdit(1, lan="lab"),)],
        "ports": [(PortEdit(22, at=22),), (PortEdit(443, remove=True),), (PortEdit(22, remove=True),)],
        "allow": [None, ("tcp/1-9000",)],
        "restart": [*Restart],
        "backup": [None, Schedule(), Schedule(every="6 h")],
        "notes": ["", "a\n\n# b'", 'a "b"\n\n[ve]\n# c \\'],
    }
    for field in random.choices([*choices], k=40 if seed else 6):
        vm = random.choice(["", "db", "web1", "web2"])
        try:
            ve = edit(ve, vm, **{field: random.choice(choices[field])})
        except LucError:
            continue
        done += 1
        assert meaning(parse_ve(ve.source)) == meaning(ve)
        assert current_text(ve) == ve.source
        assert ve.source.startswith(text[:6])
        assert ve.source.index("# Front ends") > ve.source.index("name")
    assert done > 2


def test_the_file_follows_a_record_that_has_drifted():
    ve = only(parse_fleet(SHOP, count=5).ve, [f"shop.{vm}" for vm in ("web1", "web3", "web4", "web5", "db")])
    db = replace(ve.vms[-1], disks=(DataDisk("data", 9),), cdroms=("iso", ""))
    ve = replace(ve, vms=(*ve.vms[:-1], db), tags=("prod",))
    again = parse_ve(current_text(ve))
    assert meaning(replace(again, constraints=())).vms == meaning(replace(ve, constraints=())).vms
    assert again.tags == ("prod",)
    assert [len(again.publish[0].vms), again.constraints[0].vms] == [4, ("shop.web1", "shop.web3")]
    assert "# measured" in again.source
    assert "\nspread({web1, web3});\n" in again.source


@pytest.mark.parametrize("source", ["", "made by a program"])
def test_a_record_without_a_file_gets_one(source):
    for text in (SHOP, INLINE, SCATTERED):
        ve = replace(parse_ve(text), source=source)
        assert meaning(parse_ve(current_text(ve))) == meaning(ve)


@pytest.mark.slow
def test_the_examples_stay_as_they_are_and_can_be_regenerated():
    paths = [*(Path(__file__).parents[3] / "examples").rglob("*.luc")]
    assert paths
    for text in (text for path in paths if "ssh_keys" not in (text := path.read_text())):
        ve = parse_ve(text)
        assert current_text(ve) == text
        file = recorded_file(replace(ve, source=""))
        assert meaning(parse_ve(file.text, reading=reading_of(file))).vms == meaning(ve).vms


def test_what_no_file_can_say_stays():
    keys = {"a": "ssh-ed25519 AAAA a", "b": "ssh-ed25519 AAAA b\nssh-ed25519 AAAA c"}
    file = VeFile(SHOP + '[cloud-init]\nssh_keys = ["a", "b"]\n', files=keys)
    ve = edit(parse_ve(file.text, reading=reading_of(file)), "db", nics=(NicEdit(lan="dmz"),) * 2)
    first, second = (replace(link, mac=f"06:00:00:00:00:0{n}") for n, link in enumerate(ve.vms[-1].links))
    db = replace(ve.vms[-1], lan=first, cards=(second,), disks=(DataDisk("data-2", 1, serial="data"),))
    ve = replace(ve, vms=(*ve.vms[:-1], db))
    after = edit(ve, "db", nics=(NicEdit(1, remove=True),), disks=(DiskEdit("data-2", 2),))
    assert after.vms[-1] == replace(db, lan=None, disks=(DataDisk("data-2", 2, serial="data"),))
    assert len(db.cloud_init.ssh_keys) == 3


def test_a_renamed_vm_keeps_its_address_and_its_port():
    text = VeText(SHOP)
    text.rename_vm("web2", "canary")
    ve = text.parsed()
    assert (ve.vms[1].id, ve.vms[1].lan.address) == ("shop.canary", "192.0.2.11/24")
    assert ve.publish[0].vms == ("shop.web1", "shop.canary", "shop.web3")


def test_one_vm_turns_off_what_the_ve_sets_for_all():
    head = '[ve]\nname = "shop"\nimage = "mini"\nhuge_pages = "2M"\ndedicated_cores = true\n'
    text = (
        head + '[[vm]]\nname = "web"\ncount = 2\n[[vm]]\nname = "db"\nhuge_pages = "1G"\nmemory_mib = 1024\n'
    )
    ve = replace(parse_ve(text), source=text)
    after = edited(ve, ve.vms[:1], Edits(huge_pages=None, dedicated_cores=False)).ve
    for each in (after, parse_ve(after.source)):
        found = {vm.id: (vm.hardware.huge_pages, vm.hardware.dedicated_cores) for vm in each.vms}
        assert found == {"shop.web1": (None, None), "shop.web2": ("2M", True), "shop.db": ("1G", True)}
