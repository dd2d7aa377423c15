"""When scheduled backups start, and which of them stay."""

import re
from datetime import datetime, timedelta
from random import Random
from zoneinfo import ZoneInfo

import msgspec
import pytest

from lucos.api.backups import BackupRow
from lucos.common.errors import InputError
from lucos.environments.backups.records import State
from lucos.environments.backups.retention import plan_prune
from lucos.environments.backups.schedules import Duty, schedule_in
from lucos.environments.vefile.reader import parse_ve
from lucos.model.ve.backup import Keep, Schedule

FILE = '[ve]\nname = "crm"\nimage = "mini"\n[[vm]]\nname = "a"\n[backup]\n'


def at(text):
    return datetime.fromisoformat(f"{text}Z").timestamp()


def duty_after(schedule, *starts, state=None):
    state = state or State("nas", "crm")
    for start in starts:
        state = state.succeeded(at(start))
    return Duty(state, (("", schedule),))


@pytest.mark.parametrize(
    ("every", "start", "backups", "due"),
    [
        ("7 days", "04:00 UTC", ("2027-05-01 09:00", "2027-05-04 16:00"), "2027-05-08 04:00"),
        ("weekly", None, ("2027-05-01 09:00", "2027-05-09 16:00"), "2027-05-15 09:00"),
        ("daily", "sat 04:00 utc", ("2027-05-04 16:00",), "2027-05-08 04:00"),
        ("7d", "Saturdays 04:00 UTC", ("2027-05-01 04:01", "2027-05-02 10:00"), "2027-05-08 04:00"),
        ("2w", "Sat 04:00 UTC", ("2027-04-28 12:00", "2027-05-01 04:00"), "2027-05-15 04:00"),
        ("daily", "Mon-Fri 22:00 America/New_York", ("2027-05-08 02:00",), "2027-05-11 02:00"),
        ("daily", "Fri..Mon 1:00 UTC", ("2027-05-03 01:00",), "2027-05-07 01:00"),
        ("6h", "Mon, Thu 08:00 UTC", ("2027-05-03 20:00",), "2027-05-06 02:00"),
        ("monthly", None, ("2027-01-31 12:00", "2027-02-10 12:00"), "2027-03-01 00:00"),
        ("3 months", "Sun 04:00 UTC", ("2027-05-02 04:00",), "2027-08-01 04:00"),
        # Berlin skips 02:30 on 28 March, and has it twice on 31 October.
        ("daily", "02:30 Europe/Berlin", ("2027-03-27 01:30",), "2027-03-28 01:30"),
        ("daily", "02:30 Europe/Berlin", ("2027-03-28 01:30",), "2027-03-29 00:30"),
        ("daily", "02:30 Europe/Berlin", ("2027-10-31 00:30",), "2027-11-01 01:30"),
        ("hourly", "02:30 Europe/Berlin", ("2027-10-31 00:30",), "2027-10-31 01:30"),
    ],
)
def test_the_next_backup(every, start, backups, due):
    schedule = schedule_in(FILE + f'every = "{every}"\n' + (f'at = "{start}"' if start else ""))
    assert duty_after(schedule, *backups).due_s(at(backups[-1])) == at(due)


def test_a_schedule_of_the_last_release_keeps_its_weekday():
    stored = msgspec.convert({"target": "nas", "name": "crm", "done_s": at("2027-05-01 04:00:09")}, State)
    duty = duty_after(Schedule(every="7 days", at="04:00 UTC"), "2027-05-05 13:00", state=stored)
    assert duty.due_s(at("2027-05-05 14:00")) == at("2027-05-08 04:00")


def test_a_weekend_without_backups_is_not_overdue():
    duty = duty_after(Schedule(at="Mon-Fri 22:00 UTC"), "2027-05-07 22:00")
    assert not duty.trouble(at("2027-05-11 21:00"))
    assert "is 4 days old" in duty.trouble(at("2027-05-11 23:00"))


@pytest.mark.parametrize("seed", range(20))
def test_no_extra_backup_moves_a_scheduled_one(seed):
    random = Random(seed)
    zone = random.choice(["UTC", "Australia/Lord_Howe", "America/Santiago", "Asia/Kathmandu"])
    start = f"{random.choice(['', 'Sun ', 'Wed-Fri '])}{random.randrange(24)}:15 {zone}"
    schedule = Schedule(every=random.choice(["30min", "8h", "daily", "2w", "monthly"]), at=start)
    anchor_s = last_s = at("2027-01-01 00:00") + random.uniform(0, 3e7)
    for _ in range(30):
        due_s = schedule.due_s(last_s, anchor_s)
        assert due_s > last_s
        assert schedule.due_s(random.uniform(last_s, due_s - 1), anchor_s) == due_s
        day = datetime.fromtimestamp(due_s, ZoneInfo(zone))
        assert "Sun" not in start or 6 in (day.weekday(), (day - timedelta(hours=1)).weekday())
        last_s = due_s + random.uniform(0, 60)


@pytest.mark.parametrize(
    ("lines", "words"),
    [
        ('every = "1m"', 'crm.luc:7:1: .* minutes or months.*"1 min" or "1 month"'),
        ('every = "yearly"', "not an interval"),
        ('every = "9999 weeks"', "longer than"),
        ('at = "Sun 04:00"', 'no time zone.*"Sun 04:00 UTC"'),
        ('at = "04:00 EST"', "not a time zone"),
        ('at = "04:00 Europe/Pari"', "did you mean Europe/Paris"),
        ('at = "04:00 Europe/Frankfurt"', "not a time zone[^;]*write UTC"),
        ('at = "Son 04:00 UTC"', "not a weekday"),
        ('every = "3d"\nat = "Sun 04:00 UTC"', "crm.luc:8:1: .*whole weeks"),
    ],
)
def test_a_wrong_schedule_is_refused(lines, words):
    with pytest.raises(InputError) as raised:
        parse_ve(FILE + lines, file="crm.luc")
    assert re.search(words, raised.value.in_full, re.DOTALL)
    assert schedule_in(FILE + lines) is None


def kept(rule, *times):
    rows = [BackupRow(time, "crm", at(time)) for time in times]
    return {row.id: row.kept for row in plan_prune(rows, lambda _: [rule]) if row.kept}


def test_keep_rules_overlap():
    times = "2027-05-03 22:00", "2027-05-04 09:10", "2027-05-04 09:40", "2027-05-04 10:10"
    assert kept(Keep(keep_hourly=2, keep_daily=1), *times) == {
        times[2]: ("hourly",),
        times[3]: ("hourly", "daily"),
    }


def test_days_are_those_of_the_schedules_zone():
    """Both backups are of 14 March in UTC, as New York moves its clocks."""
    times = "2027-03-14 00:30", "2027-03-14 23:30"
    assert len(kept(Schedule(keep_daily=2, at="19:30 America/New_York"), *times)) == 2


def test_the_fields_of_the_last_release_keep_their_positions_and_spellings():
    schedule = Schedule(1, 2, 3, 4, 5, "nas", "weekly")
    assert (schedule.keep_daily, schedule.target, schedule.every) == (2, "nas", "7 days")
