"""Data centres of several kinds of hosts and VMs, written in the scenario or taken from an inventory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from lucos.common.errors import InputError
from lucos.common.tomlfile import to_toml
from lucos.simulator.inputs.host_inventory import read_inventory
from lucos.simulator.inputs.scenario_files import load_runs, load_scenario
from lucos.simulator.run import ClusterRun, run_one
from lucos.simulator.scenario import platform_of, settings_of

MIXED = """\
name = "mixed"
duration_s = 600

[platform]
sites = 2
watts = [100, 200]

[[platform.host]]
number = 3
cores = 16
memory_mib = 65536
watts = [150, 400]

[[platform.host]]
name = "old"
number = 3
cores = 4
speed = 0.5
memory_mib = 8192

[[platform.host]]
name = "spare"
site = "s2"

[vms]
placement = "best-fit"

[[vms.kind]]
number = 8
cpu = 2
memory_mib = 4096

[[vms.kind]]
number = 6
cpu = 0.25

[load]
kind = "constant"
mean_pct = 50
"""


@pytest.fixture
def mixed(tmp_path: Path) -> Callable[..., Path]:
    def written(old: str = "", new: str = "", more: str = "") -> Path:
        assert old in MIXED
        path = tmp_path / "mixed.toml"
        path.write_text(MIXED.replace(old, new) + more)
        return path

    return written


def test_hosts_of_each_kind_are_spread_over_the_sites(mixed: Callable[..., Path]) -> None:
    hosts = platform_of(load_scenario(mixed()), 1).hosts
    assert [(host.name, host.site) for host in hosts] == [
        ("h1", "s1"),
        ("h2", "s1"),
        ("old1", "s1"),
        ("h4", "s2"),
        ("old2", "s2"),
        ("old3", "s2"),
        ("spare", "s2"),
    ]
    rooms = {host.name[:3]: (host.capacity.cpu_pct, host.capacity.memory_mib, host.watts) for host in hosts}
    assert rooms["h1"] == (1600.0, 65536.0, (150.0, 400.0))
    assert rooms["old"] == (200.0, 8192.0, (100.0, 200.0))
    assert rooms["spa"] == (800.0, 32768.0, (100.0, 200.0))


def test_energy_follows_from_the_kinds(mixed: Callable[..., Path]) -> None:
    """First fit: the 8 large VMs and 6 small ones on h1, which has 16 of its 16 cores promised, then h2."""
    one = load_scenario(mixed(), ["placement=first-fit"])
    assert Counter(vm.host for vm in platform_of(one, 1).vms) == {"h1": 8, "h2": 6}
    summary = run_one(one, 1)
    # h1 gives 8 of 16 cores, h2 6 x 0.125; h4 is as h2 without load; the four others idle at 100 W.
    watts = 150 + 250 * 8 / 16 + 150 + 250 * 0.75 / 16 + 150 + 400
    assert summary["energy_kwh"] == pytest.approx(watts * 600 / 3.6e6)
    assert summary["migrations"]["count"] == 0
    dark = load_scenario(mixed(), ["placement=first-fit", "platform.unloaded_watts=0"])
    assert run_one(dark, 1)["energy_kwh"] == pytest.approx((watts - 150 - 400) * 600 / 3.6e6)


def test_a_vm_does_not_fit_on_slower_cores(mixed: Callable[..., Path]) -> None:
    """Best fit fills the small hosts first, but their cores are half as fast as large VMs want."""
    placed = Counter((vm.host, vm.cpu) for vm in platform_of(load_scenario(mixed()), 1).vms)
    assert placed == {("spare", 2): 4, ("h1", 2): 4, ("old1", 1): 6}


def test_newcomers_go_where_the_first_placement_says(mixed: Callable[..., Path]) -> None:
    more = "[arrivals]\ninterval_s = 20\n[scheduler]\nstrategy = 'none'\n"
    run = ClusterRun(load_scenario(mixed(more=more), ["placement=first-fit", "duration_s=120"]), 1)
    run.to(120.0)
    places = {vm: host for vm, (host,) in run.luc.fleet.running().items() if vm.startswith("new.")}
    assert len(places) > 2
    assert set(places.values()) == {"h2"}, "h1 has promised its 16 cores"


def test_the_scenario_of_a_run_is_complete(mixed: Callable[..., Path], tmp_path: Path) -> None:
    (tmp_path / "hosts.csv").write_text("host;cores;memory\nn1;16;32 GB\nn2;16;32 GB\n")
    scenario = load_scenario(
        mixed(MIXED[MIXED.index("[[platform") : MIXED.index("[vms]")], 'inventory = "hosts.csv"\n')
    )
    (tmp_path / "hosts.csv").unlink()
    path = tmp_path / "effective.toml"
    path.write_text(to_toml(settings_of(scenario)))
    assert load_scenario(path) == scenario
    assert list(scenario.host_sites) == ["n1", "n2"]


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ('site = "s2"', 'site = "s3"', "there is no site s3"),
        ('name = "spare"', 'name = "old1"', "two hosts are named old1"),
        ("sites = 2", "sites = 2\nhosts = 9", "hosts is 9, but the kinds have 7 together"),
        ("sites = 2", "sites = 2\ncapacity_pct = 700", "concerns equal hosts"),
        (
            "number = 8",
            "number = 80",
            "the 7 hosts have room for 28 of 86 VMs: none has 2 cores and 4096 MiB",
        ),
        ("sites = 2", 'sites = 2\ninventory = "gone.csv"', "says which hosts there are"),
    ],
)
def test_contradictions_are_told(mixed: Callable[..., Path], old: str, new: str, said: str) -> None:
    with pytest.raises(InputError, match=said):
        load_runs(mixed(old, new))


SHEET = """\
Servers in 2026;;;;;;
Hostname;Location;Cores;RAM (GB);Network;Idle power (W);Max power (W)
srv 01;Lyon;32;256;10 Gbit/s;93,7;135
srv02;Lyon;32;256;10 Gbit/s;93,7;135
srv03;Paris;64;512;25 GbE;100;200
;;;;;;
"""
PLAIN = """\
name,site,cores,memory_mib,link_gbps,idle_watts,full_watts
srv-01,Lyon,32,262144,10,93.7,135
srv02,Lyon,32,262144,10,93.7,135
srv03,Paris,64,524288,25,100,200
"""


def test_an_inventory_as_it_was_saved(tmp_path: Path) -> None:
    sheet, plain = tmp_path / "sheet.csv", tmp_path / "plain.csv"
    sheet.write_bytes(SHEET.encode("utf-16"))
    plain.write_text(PLAIN)
    kinds = read_inventory(sheet)
    assert kinds == read_inventory(plain)
    first = kinds[0]
    assert (first.name, first.site, first.cores, first.memory_mib) == ("srv-01", "Lyon", 32, 262144)
    assert first.link_mibps == pytest.approx(1192.1, abs=0.1)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("RAM (GB)", "RAM", "3: memory: 256 has no unit"),
        ("64;512", ";512", "5: cores: the cell is empty"),
        ("srv03", "Total", "5: name: Total is no host"),
        ("Cores", "Kerne", "1: the first line is not cores,memory"),
        ("32;256;10 Gbit/s;93,7", "32;nan;10 Gbit/s;93,7", "3: memory: nan is not possible"),
        (";100;200", ";;200", "5: full_watts: power is known only with both"),
        (";100;200", ";200;100", "5: full_watts: a host draws 100 W at full load, and 200 W without any"),
    ],
)
def test_what_an_inventory_lacks(tmp_path: Path, old: str, new: str, said: str) -> None:
    path = tmp_path / "hosts.csv"
    path.write_text(SHEET.replace(old, new))
    with pytest.raises(InputError) as error:
        read_inventory(path)
    assert f"{path}:{said}" in error.value.message


def test_equal_lines_without_names_are_one_kind(tmp_path: Path) -> None:
    path = tmp_path / "hosts.csv"
    path.write_text("cores,memory_gib,count\n8,32,\n8,32,4\n16,64,2\n")
    assert [(kind.number, kind.cores) for kind in read_inventory(path)] == [(5, 8), (2, 16)]


def test_a_short_inventory_says_numbers_and_power_too(tmp_path: Path) -> None:
    path = tmp_path / "hosts.csv"
    path.write_text("Model,Qty,Cores,RAM GB,Idle W,Peak (W)\nR640,12,16,256,100,300\n")
    assert [(kind.number, kind.watts) for kind in read_inventory(path)] == [(12, (100, 300))]


def test_columns_of_cloudsim_are_read_or_named(tmp_path: Path) -> None:
    path, notes = tmp_path / "hosts.csv", list[str]()
    path.write_text("Model,PEs,MIPS,RAM (MB),BW (Mbit/s)\nG4,2,1860,4096,1000\n")
    (kind,) = read_inventory(path, notes)
    assert (kind.cores, round(kind.link_mibps)) == (2, 119)
    assert notes[0].startswith("hosts.csv: columns without effect: Model, MIPS; only a column speed")
