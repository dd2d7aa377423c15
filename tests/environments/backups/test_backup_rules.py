"""When backups are due, which stay, and which one a user means."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from lucos.api.backups import OF_CLUSTER, BackupRow, TargetAccess
from lucos.common.errors import InputError, Refused
from lucos.environments.backups.records import PRUNE, SCRUB, State, TagSchedule, TargetRecord
from lucos.environments.backups.retention import choose, doubts, in_order, plan_prune
from lucos.environments.backups.schedules import Duty, due, duties, schedule_in
from lucos.environments.vefile.reader import parse_ve
from lucos.model.ve.backup import DAY_S, Keep, Schedule

FILE = '[ve]\nname = "shop"\nimage = "mini"\ntags = ["prod"]\n[[vm]]\nname = "db"\n'
NAS = TargetRecord("nas", TargetAccess("/mnt/nas", "key"))


def at(text):
    return datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()


def nightly(days, **fields):
    last_s = at("2026-03-04 02:30")
    return [BackupRow(f"{n:012x}", "shop", last_s - n * DAY_S, **fields) for n in reversed(range(days))]


def staying(rows, *rules):
    plan = plan_prune(rows, lambda _: rules)
    return {f"{datetime.fromtimestamp(row.time_s, UTC):%F}": row.kept for row in plan if row.kept}


def test_each_rule_keeps_the_newest_of_its_periods():
    assert staying(nightly(500), Keep(1, 2, 2, 2, 2)) == {
        "2026-03-04": ("last", "daily", "weekly", "monthly", "yearly"),
        "2026-03-03": ("daily",),
        "2026-03-01": ("weekly",),
        "2026-02-28": ("monthly",),
        "2025-12-31": ("yearly",),
    }


def test_no_backup_goes_without_a_rule_or_for_a_damaged_one():
    rows = nightly(4)
    assert len(staying(rows)) == len(staying(rows, Keep(keep_last=1), Keep())) == 4
    rows[0], rows[3] = replace(rows[0], note="before"), replace(rows[3], damaged=True)
    assert staying(rows, Keep(keep_last=1)) == {
        "2026-03-01": ("note",),
        "2026-03-03": ("last",),
        "2026-03-04": ("damaged",),
    }
    with pytest.raises(Refused, match="is damaged"):
        choose(rows, "shop")


@pytest.mark.parametrize("wrong_s", [400 * DAY_S, -400 * DAY_S])
@pytest.mark.parametrize("which", [1, 2])
def test_a_wrong_clock_does_not_change_which_backup_is_the_newest(wrong_s, which):
    rows = [replace(row, number=n) for n, row in enumerate(nightly(3), 1)]
    rows[which] = replace(rows[which], time_s=rows[which].time_s + wrong_s)
    assert in_order(reversed(rows)) == rows
    assert choose(rows, "shop") == rows[2]
    assert [row.id for row in plan_prune(rows, lambda _: [Keep(keep_last=1)]) if row.kept] == [rows[2].id]


def test_a_ve_stays_the_same_while_it_keeps_one_vm():
    boards = [("a",), ("b",), ("b", "c"), ("c",)]
    rows = in_order(replace(row, boards=each) for row, each in zip(nightly(4), boards, strict=True))
    assert [row.earlier for row in rows] == [True, False, False, False]
    lost, other = doubts([BackupRow("lost", "", 0.0, damaged=True), *rows], rows[-1])
    assert "lost cannot be read" in lost
    assert f"--backup {rows[0].id}" in other


def test_the_backups_of_two_clusters_are_not_mixed_up():
    mine, other = nightly(2, luc="a")
    other = replace(other, luc="b", foreign=True)
    assert len(staying([mine, other], Keep(keep_last=1))) == 2
    assert choose([mine], "Shop") == mine
    with pytest.raises(Refused, match="several clusters"):
        choose([replace(mine, foreign=True), other], "shop")


@pytest.mark.parametrize("drill", [1, 2])
def test_after_a_drill_a_restore_names_both_origins_and_does_not_guess(drill):
    """The drill's cluster has backed up its old copy, before or after the last backup of production."""
    rows = nightly(3, luc="prod", host="h1", foreign=True)
    rows[drill] = replace(rows[drill], luc="drill", host="spare", foreign=False)
    wanted = rows[3 - drill]
    with pytest.raises(Refused) as raised:
        choose(rows, "shop")
    assert f"{wanted.id} of 2026-03-0{5 - drill} 02:30 UTC (cluster prod, host h1)" in raised.value.message
    assert "(cluster drill, host spare) from this cluster" in raised.value.message
    assert choose(rows, "shop", wanted.id) == wanted


@pytest.mark.parametrize(
    ("every", "last", "then"),
    [
        ("1 day", "2026-03-04 02:30:07", "2026-03-05 02:30"),
        ("1 day", "2026-03-04 01:00", "2026-03-04 02:30"),
        ("6 h", "2026-03-04 09:00", "2026-03-04 14:30"),
        ("7 days", "2026-03-04 02:31", "2026-03-11 02:30"),
    ],
)
def test_a_backup_begins_at_its_time_of_day(every, last, then):
    assert Schedule(every=every, at="02:30 UTC").due_s(at(last)) == at(then)


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        ('at = "02:30"', "UTC"),
        ('every = "5 h"\nat = "2:30 UTC"', "cannot begin"),
        ("keep_dayly = 3", "keep_d"),
    ],
)
def test_a_wrong_table_is_refused(lines, words):
    with pytest.raises(InputError) as raised:
        parse_ve(f"{FILE}[backup]\n{lines}\n", file="shop.luc")
    assert words in raised.value.in_full


def test_a_missed_backup_is_made_up_and_a_failed_one_is_tried_again():
    ve, now_s = parse_ve(f"{FILE}[backup]\nkeep_last = 2\n"), at("2026-03-04 12:00")
    assert schedule_in(ve.source) == Schedule(keep_last=2)

    def duty(**fields):
        found = duties([ve], [NAS], [], [(State("nas", "shop", **fields), False)])
        return next(each for each in found if each.state.name == "shop")

    assert [d.state.name for d in due(duties([ve], [NAS], [], []), "nas", now_s)] == [
        OF_CLUSTER,
        PRUNE,
        SCRUB,
        "shop",
    ]
    assert not due([fresh := duty(done_s=now_s - 60)], "nas", now_s)
    assert not fresh.trouble(now_s)
    assert due([old := duty(done_s=now_s - 5 * DAY_S)], "nas", now_s)
    assert old.trouble(now_s) == "the newest backup to nas is 5 days old"
    assert not due([Duty(old.state, old.schedules, running=True)], "nas", now_s)
    assert due([duty(done_s=now_s + 900 * DAY_S)], "nas", now_s)
    failed = duty(tried_s=now_s, failures=2, error="it is full")
    assert (failed.due_s(now_s), failed.trouble(now_s)) == (
        now_s + 120,
        "the backup to nas failed: it is full",
    )


def test_a_schedule_without_its_target_is_not_silent():
    by_tag = TagSchedule("prod", Schedule(target="far"))
    (found,) = (each for each in duties([parse_ve(FILE)], [NAS], [by_tag], []) if each.state.name == "shop")
    assert "no such target" in found.trouble(0.0)
