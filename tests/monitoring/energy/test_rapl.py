"""RAPL counters, in a folder that is laid out like /sys/class/powercap."""

import pytest

from lucos.monitoring.energy.meter import Rapl

RANGE_UJ = 65_712_999_613
ZONES = {
    "intel-rapl:0": ("package-0", 100),
    "intel-rapl:0:0": ("core", 70),
    "intel-rapl:0:1": ("uncore", 5),
    "intel-rapl:0:2": ("dram", 20),
    "intel-rapl:1": ("package-1-die-0", 80),
    "intel-rapl:2": ("psys", 300),
    "intel-rapl-mmio:0": ("package-0", 100),
}


def count(folder, time_s):
    for zone, (name, watts) in ZONES.items():
        (folder / zone).mkdir(exist_ok=True)
        files = {
            "name": name,
            "max_energy_range_uj": RANGE_UJ,
            "energy_uj": watts * time_s * 10**6 % RANGE_UJ,
        }
        for file, value in files.items():
            (folder / zone / file).write_text(f"{value}\n")


@pytest.mark.parametrize(
    ("first_s", "then_s", "interval_s", "watts"),
    [
        pytest.param(100, 130, 30, 200, id="packages and memory count once"),
        pytest.param(650, 680, 30, 200, id="wrap"),
        pytest.param(100, 0, 30, None, id="reset"),
        pytest.param(100, 900, 800, None, id="unknown number of wraps"),
        pytest.param(100, 100, 30, None, id="counters stand still"),
    ],
)
def test_watts(tmp_path, first_s, then_s, interval_s, watts):
    rapl = Rapl(tmp_path)
    count(tmp_path, first_s)
    assert rapl.watts(5) is None
    count(tmp_path, then_s)
    assert rapl.watts(5 + interval_s) == pytest.approx(watts)


def test_an_unreadable_zone_gives_no_partial_sum(tmp_path):
    rapl = Rapl(tmp_path)
    for time_s in (30, 60):
        count(tmp_path, time_s)
        (tmp_path / "intel-rapl:1/energy_uj").unlink()
        assert rapl.watts(time_s) is None
