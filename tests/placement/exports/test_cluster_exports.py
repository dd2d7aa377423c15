"""Exports of RVTools and Proxmox VE become the cluster that they describe."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from openpyxl import Workbook

from lucos.common.errors import InputError
from lucos.model import Migrate, VmState
from lucos.placement import Problem, load, solve, with_rules
from lucos.placement.exports import rvtools
from lucos.placement.exports.inventory import Exported
from lucos.placement.exports.proxmox import commands
from lucos.simulator.inputs.host_inventory import read_inventory

GIB = 2**30
VHOST: list[list[Any]] = [
    ["Host", "Datacenter", "Cluster", "in Maintenance Mode", "Speed", "# Cores", "# Memory"],
    ["esx1", "North", "Gold", False, 3000, 8, 65536],
    ["esx2", "North", "Gold", False, 3000, 8, 65536],
    ["esx3", "North", "Gold", False, 1500, 8, 65536],
    ["esx4", "North", "Gold", True, 3000, 8, 65536],
    ["esx5", "South", "Gold", False, 3000, 8, 65536],
]
VINFO: list[list[Any]] = [
    [
        "VM",
        "Powerstate",
        "Template",
        "CPUs",
        "Memory",
        "Host",
        "VM ID",
        "Cluster rule(s)",
        "Cluster rule name(s)",
    ],
    ["Mail (old)", "poweredOn", False, 2, 4096, "esx1", "vm-1", "Anti Affinity", "apart"],
    ["dc", "poweredOn", False, 2, 2048, "ESX2", "vm-2", "Anti Affinity", "apart"],
    ["big", "poweredOn", False, 8, 32768, "esx3", "vm-3", None, None],
    ["dc", "poweredOff", False, 2, 2048, "esx1", "vm-4", None, None],
    ["base", "poweredOff", True, 2, 2048, "esx1", "vm-5", None, None],
]


def as_csv(folder: Path, vinfo: list[list[Any]] = VINFO, separator: str = ",") -> Path:
    for sheet, rows in (("vInfo", vinfo), ("vHost", VHOST)):
        lines = (separator.join("" if cell is None else str(cell) for cell in row) for row in rows)
        (folder / f"RVTools_tab{sheet}.csv").write_text("\r\n".join(lines))
    return folder


Rows = list[list[Any]]


def as_workbook(
    folder: Path, saved: Callable[[Rows], Rows] = list, named: Callable[[str], str] = str
) -> Path:
    book = Workbook()
    for sheet, rows in (("vInfo", VINFO), ("vHost", VHOST)):
        made = book.create_sheet(named(sheet))
        for row in saved(rows):
            made.append(row)
    book.save(folder / "all.xlsx")
    return folder / "all.xlsx"


def ruled(source: Path, script: str) -> Problem:
    rules = source.parent / "rules.plasma"
    rules.write_text(script)
    return with_rules(load(source), rules)


def test_workbook_and_csv_files_are_the_same_cluster(tmp_path: Path) -> None:
    problem = load(as_workbook(tmp_path))
    assert problem == load(as_csv(tmp_path)) == load(as_csv(tmp_path, separator=";") / "RVTools_tabvHost.csv")
    vms = problem.cluster.vms
    assert {name: (vm.node, vm.state) for name, vm in vms.items()} == {
        "Mail (old)": ("esx1", VmState.RUNNING),
        "dc-vm-2": ("esx2", VmState.RUNNING),
        "big": ("esx3", VmState.RUNNING),
        "dc-vm-4": ("esx1", VmState.READY),
    }
    assert vms["big"].demand == {"cpu": 8, "memory_mib": 32768}
    assert isinstance(problem, Exported)
    assert "left out: templates: 1" in problem.notes


def titled(change: Callable[[str], str]) -> Callable[[Rows], Rows]:
    return lambda rows: [[change(title) for title in rows[0]], *rows[1:]]


def with_numbers(change: Callable[[int], Any]) -> Callable[[Rows], Rows]:
    return lambda rows: [[change(cell) if type(cell) is int else cell for cell in row] for row in rows]


SAVED: dict[str, Callable[[Rows], Rows]] = {
    "title": lambda rows: [["Hosts, VMs and memory"], [], *rows],
    "empty rows": lambda rows: [each for row in rows for each in (row, [], [" ", None])],
    "empty first column": lambda rows: [[None, *row] for row in rows],
    "numbers as text": with_numbers(str),
    "thousands as text": with_numbers("{:,}".format),
    "floats": with_numbers(float),
    "capitals": titled(str.upper),
    "MB": titled(lambda title: title.replace("Memory", "Memory MB")),
    "MiB": titled(lambda title: title.replace("Memory", "Memory (MiB)")),
    "wide brackets": titled(lambda title: title.replace("(s)", "\uff08s\uff09")),
}


@pytest.mark.parametrize("how", SAVED)
def test_a_workbook_may_be_saved_in_many_ways(tmp_path: Path, how: str) -> None:
    assert load(as_workbook(tmp_path, SAVED[how])) == load(as_csv(tmp_path))


@pytest.mark.parametrize("named", [str.upper, "tab{}".format])
def test_sheets_may_be_named_in_other_ways(tmp_path: Path, named: Callable[[str], str]) -> None:
    assert load(as_workbook(tmp_path, named=named)) == load(as_csv(tmp_path))


def test_an_export_with_db_column_names_is_the_same_cluster(tmp_path: Path) -> None:
    hosts = "Name Datacenter Cluster inMaintenanceMode CpuMhz NumCpuCores MemorySize"
    vms = "VMName Powerstate Template CPUs Memory Host ObjectID ClusterRule ClusterRuleName"

    def saved(rows: Rows) -> Rows:
        sheet, names = ("vHost", hosts) if rows is VHOST else ("vInfo", vms)
        return [[sheet + name for name in names.split()], *rows[1:]]

    assert load(as_workbook(tmp_path, saved)) == load(as_csv(tmp_path))
    (tmp_path / "vhost.csv").write_text("vHostName,vHostNumCpuCores,vHostMemorySize\na,8,65536\n")
    (tmp_path / "RVTools_tabvHost.csv").unlink()
    assert [(host.name, host.cores) for host in read_inventory(tmp_path / "vhost.csv")] == [("a", 8)]


def test_a_gray_host_without_usage_is_down_however_0_is_written(tmp_path: Path) -> None:
    rows = [f"h{n},gray,{usage},8,65535.75\n" for n, usage in enumerate(("", "0", "0.0", "0 %", "10", "0.5"))]
    hosts = as_csv(tmp_path, VINFO[:1]) / "RVTools_tabvHost.csv"
    hosts.write_text("Host,Config status,Memory usage %,# Cores,# Memory\n" + "".join(rows))
    found = rvtools.read_rvtools(hosts).hosts
    assert [(host.name, host.memory_mib) for host in found if not host.down] == [
        ("h4", 65535.75),
        ("h5", 65535.75),
    ]


def test_a_plan_minds_clusters_maintenance_and_drs_rules(tmp_path: Path) -> None:
    """esx3 is the fullest, and the only one that is allowed."""
    source = as_workbook(tmp_path)
    for script in ("drain(@esx1);", "ban(Mail-old, @esx1);"):
        (step,) = solve(ruled(source, script)).plan.actions
        assert step.action == Migrate("Mail (old)", "esx1", "esx3")
    problem = ruled(source, "overbook($cluster.north_gold, cpu, 6);")
    assert {r.amount for r in problem.constraints if r.kind == "overbook" and "esx1" in r.nodes} == {6}


@pytest.mark.parametrize(
    ("column", "value", "said"),
    [
        (1, "on", "no state"),
        (2, "maybe", "neither True nor False"),
        (4, "8.5", "whole"),
        (4, "4294967296", "too much for MiB"),
        (5, "esx9", "vHost lacks"),
    ],
)
def test_a_cell_that_cannot_be_meant_is_refused(tmp_path: Path, column: int, value: str, said: str) -> None:
    row = [value if n == column else cell for n, cell in enumerate(VINFO[1])]
    with pytest.raises(InputError, match=f"tabvInfo.csv:2: .*{said}"):
        load(as_csv(tmp_path, [VINFO[0], row]))


def test_thousands_are_read_and_limits_hold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    row = [*VINFO[3][:4], "32.768", *VINFO[3][5:]]
    assert load(as_csv(tmp_path, [VINFO[0], row], ";")).cluster.vms["big"].demand["memory_mib"] == 32768
    monkeypatch.setattr(rvtools, "BYTES_MAX", 1000)
    with pytest.raises(InputError, match="too large"):
        load(as_workbook(tmp_path))


def test_a_cluster_in_two_spellings_and_a_line_of_totals_are_told(tmp_path: Path) -> None:
    hosts = as_csv(tmp_path) / "RVTools_tabvHost.csv"
    hosts.write_text(hosts.read_text().replace("Gold", "GOLD", 1))
    problem = load(tmp_path)
    assert isinstance(problem, Exported)
    note = "'GOLD' and 'Gold' differ only in spelling, and are two clusters: spell one cluster in one way"
    assert note in problem.notes
    hosts.write_text(hosts.read_text() + "\nTotal,,,,,40,327680")
    with pytest.raises(InputError, match="Total is no host"):
        load(tmp_path)


def node(name: str, **more: Any) -> dict[str, Any]:
    return {"type": "node", "node": name, "status": "online", "maxcpu": 8, "maxmem": 32 * GIB} | more


def guest(vmid: int, name: str, host: str, **more: Any) -> dict[str, Any]:
    sizes = {"maxcpu": 2, "maxmem": 4 * GIB}
    return {"type": "qemu", "vmid": vmid, "name": name, "node": host, "status": "running"} | sizes | more


RESOURCES = [
    *(node("p1"), node("p2"), node("p3"), node("p4", hastate="maintenance")),
    {"type": "node", "node": "p5", "status": "offline"},
    {"type": "storage", "node": "p1", "storage": "local", "content": "iso"},
    guest(101, "web", "p1", tags="prod;eu-west"),
    guest(102, "web", "p2", tags="prod"),
    guest(103, "dns", "p1", type="lxc"),
    guest(104, "base", "p1", status="stopped", template=1),
    guest(105, "idle", "p1", status="stopped"),
    {"type": "qemu", "vmid": 106, "node": "p5", "status": "unknown"},
]
APART = {"rule": "apart", "type": "resource-affinity", "affinity": "negative", "resources": "vm:101,vm:102"}
PINNED = {"rule": "pin", "type": "node-affinity", "resources": "ct:103", "nodes": "p1,p2", "strict": 1}
GROUPS = (
    [{"group": "g", "type": "group", "nodes": "p1,p2", "restricted": 1}],
    [{"sid": "ct:103", "type": "ct", "group": "g"}],
)


@pytest.mark.parametrize("ha", [([APART, PINNED],), ([APART], *GROUPS)])
def test_a_plan_for_proxmox_keeps_ha_rules_and_has_its_commands(tmp_path: Path, ha: tuple[Any, ...]) -> None:
    (tmp_path / "pve.json").write_text("\n".join(map(json.dumps, (RESOURCES, *ha))))
    problem = ruled(tmp_path / "pve.json", "drain(@p1);")
    assert isinstance(problem, Exported)
    assert sorted(commands(problem, solve(problem).plan)) == [
        "pvesh create /nodes/p1/lxc/103/migrate --target p2 --restart 1  # a container stops to move",
        "pvesh create /nodes/p1/qemu/101/migrate --target p3 --online 1 --with-local-disks 1",
    ]
    assert any("guests of p5 whose size is not known" in note for note in problem.notes)


def test_tags_are_sets_of_vms(tmp_path: Path) -> None:
    (tmp_path / "pve.json").write_text(json.dumps({"data": RESOURCES}), "utf-16")
    rule = ruled(tmp_path / "pve.json", "spread($tag.prod + $tag.eu_west);").constraints[-1]
    assert rule.vms == ("web-101", "web-102")
    with pytest.raises(InputError, match=r"there are \$tag.eu_west, \$tag.prod"):
        ruled(tmp_path / "pve.json", "spread($tag.somethingelse);")


@pytest.mark.parametrize(
    ("entries", "said"),
    [
        ([guest(1, "a", "p1")], "has no nodes"),
        ([{"type": "node", "node": "p1", "status": "online"}], "has no maxcpu"),
        ([node("p1"), node("p1")], "there twice"),
        ([node("p1"), guest(1, "a", "p1", maxmem="much")], "maxmem"),
    ],
)
def test_an_export_that_lacks_something_is_refused(tmp_path: Path, entries: list[Any], said: str) -> None:
    (tmp_path / "pve.json").write_text(json.dumps(entries))
    with pytest.raises(InputError, match=f"pve.json: .*{said}"):
        load(tmp_path / "pve.json")


def test_the_simulator_takes_the_hosts_that_can_run_vms(tmp_path: Path) -> None:
    hosts = read_inventory(as_workbook(tmp_path))
    assert [(h.name, h.site, h.cores, h.speed, h.memory_mib) for h in hosts[2:]] == [
        ("esx3", "North", 8, 0.5, 65536),
        ("esx5", "South", 8, 1, 65536),
    ]
    (tmp_path / "pve.json").write_text(json.dumps(RESOURCES))
    assert [host.name for host in read_inventory(tmp_path / "pve.json")] == ["p1", "p2", "p3"]


def test_a_node_without_a_status_is_up_if_it_has_an_uptime(tmp_path: Path) -> None:
    nodes = [node("p1", status=None, uptime=90), node("p2", status=None), node("p3", status="unknown")]
    (tmp_path / "pve.json").write_text(json.dumps(nodes))
    problem = load(tmp_path / "pve.json")
    assert isinstance(problem, Exported)
    assert "down: p2, p3" in problem.notes
    assert any("their guests may run: p3;" in note for note in problem.notes)


def test_a_note_names_the_paused_guests(tmp_path: Path) -> None:
    guests = [guest(n, f"g{n}", "p1", status=s) for n, s in enumerate(("running", "paused", "io-error"))]
    (tmp_path / "pve.json").write_text(json.dumps([node("p1"), *guests]))
    problem = load(tmp_path / "pve.json")
    assert isinstance(problem, Exported)
    assert [note.split(": ")[1] for note in problem.notes if note.startswith("paused")] == ["g1, g2"]


def test_hyperthreads_are_cpus_but_no_cores(tmp_path: Path) -> None:
    hosts = as_csv(tmp_path, [VINFO[0], ["wide", "poweredOn", False, 48, 4096, "a"]]) / "RVTools_tabvHost.csv"
    rows = (f"{name},c,{active},32,65536\n" for name, active in zip("abc", (True, False, True), strict=True))
    hosts.write_text("Host,Cluster,HT Active,# Cores,# Memory\n" + "".join(rows))
    (step,) = solve(ruled(hosts, "drain(@a);")).plan.actions
    assert step.action == Migrate("wide", "a", "c")
    assert [host.cores for host in read_inventory(hosts)] == [32, 32, 32]


@pytest.mark.parametrize("name", ["kvhost.csv", "vinfo.csv"])
def test_an_own_inventory_may_be_named_like_a_sheet(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("Name,Cores,RAM (GB)\na,8,64\n")
    assert [(host.name, host.cores) for host in read_inventory(tmp_path / name)] == [("a", 8)]


def test_names_without_ascii_letters_are_numbered(tmp_path: Path) -> None:
    guests = [guest(n, chr(0x4E00 + n), "p1", status="stopped") for n in range(300)]
    (tmp_path / "pve.json").write_text(json.dumps([node("p1"), *guests]))
    assert ruled(tmp_path / "pve.json", "root(_300);").constraints[-1].vms == (chr(0x4E00 + 299),)
