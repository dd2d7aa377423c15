"""Comparisons: what is one configuration, means and spreads, pictures, and bad folders."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from lucos.cli.main import main
from lucos.common.errors import InputError
from lucos.simulator.reports.compare import Spread, compare, differences, remarks
from lucos.simulator.reports.plots import View, comparison, save_comparison


def put(folder: Path, strategy: str, hosts: int, seed: int, mean_s: float | None, **more: Any) -> None:
    """Write the summary of a run."""
    folder.mkdir(parents=True)
    summary = {
        "scenario": "vmplaces",
        "strategy": strategy,
        "seed": seed,
        "hosts": hosts,
        "vms": 10 * hosts,
        "wall_s": 2.0,
        "violations": {"count": 4, "mean_s": mean_s, "p95_s": 9.0, "total_s": 20.0},
        "migrations": {"count": 10, "intra_site": 6, "inter_site": 2},
        "messages": {"per_host_per_s": 0.5},
        "energy_kwh": 0.0,
    }
    (folder / "summary.json").write_text(json.dumps(summary | more))


@pytest.fixture
def sweep(tmp_path: Path) -> Path:
    for strategy, base_s in (("dvms", 10.0), ("entropy", 30.0)):
        for hosts in (128, 1024):
            for seed in (1, 2, 10):
                folder = tmp_path / f"strategy={strategy},hosts={hosts}" / f"seed-{seed}"
                put(folder, strategy, hosts, seed, base_s + seed)
    return tmp_path


def test_seeds_of_a_configuration_are_one_row(sweep: Path) -> None:
    rows = compare([sweep])
    assert [(row.strategy, row.hosts) for row in rows] == [
        ("dvms", 128),
        ("dvms", 1024),
        ("entropy", 128),
        ("entropy", 1024),
    ]
    first = rows[0]
    assert first.seeds == (1, 2, 10)
    assert first.violation_mean_s.mean == pytest.approx((11 + 12 + 20) / 3)
    # The sample's deviation: sqrt((100/9 + 49/9 + 289/9) / 2).
    assert first.violation_mean_s.stdev == pytest.approx(4.9329, abs=1e-4)
    # Student's t for two degrees of freedom is 4.303.
    assert first.violation_mean_s.median == 12
    assert first.violation_mean_s.ci95 == pytest.approx(4.303 * 4.9329 / 3**0.5, rel=1e-3)
    assert first.intra_share == Spread(0.75, 0.0, 0.75)
    assert first.energy_kwh == Spread()
    assert first.other_settings == ""


def test_runs_with_other_settings_and_runs_of_other_folders(tmp_path: Path) -> None:
    for variant in ("ring", "locality"):
        put(tmp_path / "a" / f"variant={variant},hosts=40" / "seed-1", "dvms", 40, 1, 5.0)
    put(tmp_path / "b", "dvms", 40, 1, None)
    rows = compare([tmp_path / "a", tmp_path / "b"])
    assert [row.other_settings for row in rows] == ["", "variant=locality", "variant=ring"]
    assert rows[0].violation_mean_s == Spread()
    assert str(rows[0].violation_mean_s) == ""
    assert str(Spread(12.345, 0.456)) == "12.3±0.46"


def test_differences_are_taken_seed_by_seed(sweep: Path) -> None:
    """Seeds differ by 9 s, strategies by 20 s whatever the seed."""
    small, large = differences([sweep], "dvms")
    assert (small.strategy, small.hosts, small.seeds) == ("entropy", 128, (1, 2, 10))
    assert (large.violation_mean_s.mean, large.violation_mean_s.stdev) == (20.0, 0.0)
    bigger = differences([sweep], "hosts=128")
    assert [(row.strategy, row.hosts, row.violation_mean_s.mean) for row in bigger] == [
        ("dvms", 1024, 0.0),
        ("entropy", 1024, 0.0),
    ]
    with pytest.raises(InputError, match="no run has strategy=snooze") as caught:
        differences([sweep], "snooze")
    assert "strategy=entropy" in caught.value.hint


def test_seeds_that_change_nothing_are_no_sample(tmp_path: Path) -> None:
    for seed in (1, 2, 3):
        put(tmp_path / "strategy=dvms" / f"seed-{seed}", "dvms", 40, seed, 5.0)
        put(tmp_path / "strategy=entropy" / f"seed-{seed}", "entropy", 40, seed, 5.0 + seed)
    rows = compare([tmp_path])
    assert [row.alike for row in rows] == [True, False]
    assert rows[0].violation_mean_s.ci95 is None
    (note,) = remarks(rows)
    assert note.startswith("dvms/40: all seeds gave the same figures")


def test_seeds_with_one_recorded_load_are_a_poor_sample(tmp_path: Path) -> None:
    for seed in (1, 2):
        recorded = {"settings": {"load": {"kind": "csv"}}}
        put(tmp_path / "strategy=dvms" / f"seed-{seed}", "dvms", 40, seed, 5.0 + seed, **recorded)
    (note,) = remarks(compare([tmp_path]))
    assert note.startswith("all seeds have the same recorded load")


def test_a_picture_of_differences_has_those_below_zero(tmp_path: Path) -> None:
    for strategy, mean_s in (("none", 50.0), ("dvms", 10.0), ("entropy", 20.0)):
        put(tmp_path / f"strategy={strategy}" / "seed-1", strategy, 40, 1, mean_s)
    svg = comparison(differences([tmp_path], "none"), View(figures=("violation_mean_s",), against="none"))
    for word in (">dvms<", ">entropy<", ">−40<", "seconds, minus none"):
        assert word in svg


def test_any_setting_is_an_axis_and_any_other_a_row_of_pictures(tmp_path: Path) -> None:
    for load in (50, 60):
        for placement in ("random", "round-robin"):
            folder = tmp_path / f"mean_pct={load},placement={placement}"
            put(folder / "seed-1", "dvms", 40, 1, 5.0)
    rows = compare([tmp_path])
    svg = comparison(rows, View("mean_pct", ("energy_kwh", "migrations"), "placement"))
    for word in (">50<", ">60<", ">mean_pct<", "Migrations, placement random", "placement round-robin"):
        assert word in svg
    assert ">random<" in comparison(rows, View("placement"))
    with pytest.raises(InputError, match="sites is no setting of these runs"):
        comparison(rows, View("sites"))
    with pytest.raises(InputError, match="there is no figure kwh"):
        comparison(rows, View(figures=("kwh",)))


def test_the_picture_shows_every_strategy_and_size(sweep: Path) -> None:
    rows = compare([sweep])
    svg = comparison(rows)
    for word in ("dvms", "entropy", ">128<", ">1024<", "currentColor", "Mean duration of a violation"):
        assert word in svg
    assert comparison(rows) == svg
    for form in ("svg", "png", "pdf"):
        save_comparison(rows, sweep / f"figure.{form}")
        assert (sweep / f"figure.{form}").stat().st_size > 1000
    with pytest.raises(InputError, match="cannot draw") as caught:
        save_comparison(rows, sweep / "figure.bmp")
    assert ".svg" in caught.value.hint


def test_settings_are_no_formulas_in_a_picture(tmp_path: Path) -> None:
    put(tmp_path / "path=$day^1$" / "seed-1", "dvms", 40, 1, 5.0)
    assert "dvms path=$day^1$" in comparison(compare([tmp_path]))


def test_what_is_not_a_result_is_told(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="is not a folder"):
        compare([tmp_path / "none"])
    with pytest.raises(InputError, match="no finished run in"):
        compare([tmp_path])
    (tmp_path / "summary.json").write_text("{}")
    with pytest.raises(InputError, match=r"summary.json: the summary lacks 'scenario'"):
        compare([tmp_path])
    (tmp_path / "summary.json").write_text("[1")
    with pytest.raises(InputError, match="is no summary"):
        compare([tmp_path])


def test_runs_with_other_numbers_of_vms_are_told_apart(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for vms in (100, 200):
        for strategy, mean_s in (("dvms", 1.0), ("none", vms / 10)):
            put(tmp_path / str(vms) / f"strategy={strategy}" / "seed-1", strategy, 40, 1, mean_s, vms=vms)
    folders = [tmp_path / "100", tmp_path / "200"]
    assert [row.violation_mean_s.mean for row in differences(folders, "none")] == [-9.0, -19.0]
    with pytest.raises(SystemExit):
        main(["sim", "compare", *map(str, folders)])
    rows = [line.split()[:3] for line in capsys.readouterr().out.splitlines()]
    assert rows[:3] == [["STRATEGY", "HOSTS", "VMS"], ["dvms", "40", "100"], ["dvms", "40", "200"]]


def test_the_command_prints_a_table_and_json(sweep: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as left:
        main(["sim", "compare", str(sweep), "--plot", str(sweep / "f.svg")])
    assert left.value.code == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].split()[:4] == ["STRATEGY", "HOSTS", "SEEDS", "VIOLATIONS"]
    assert lines[1].split()[:5] == ["dvms", "128", "3", "4", "14.3±4.9"]
    assert len(lines) == 5
    with pytest.raises(SystemExit):
        main(["sim", "compare", str(sweep), "--format", "json"])
    said = json.loads(capsys.readouterr().out)
    assert said[0]["violation_mean_s"]["mean"] == pytest.approx(43 / 3)
    with pytest.raises(SystemExit) as left:
        main(["sim", "compare", str(sweep / "none")])
    assert left.value.code == 2
