"""What was deleted is freed: after a year, the drives hold little more than the kept data."""

import pytest

from support.storage.year import ReplicatedYear, UnreplicatedYear


@pytest.mark.slow
@pytest.mark.parametrize("year", [ReplicatedYear, UnreplicatedYear])
def test_a_year_leaks_no_space(storage_history, year):
    print(used := storage_history(0, kind=year))
    assert 1.0 <= (used["pools"] + used["boot drives"]) / used["needed on hosts"] <= 1.1
    assert 1.0 <= used["target"] / used["needed on the target"] <= 1.1
    assert used["records"] < 52, "some grow with each checkpoint or backup"
