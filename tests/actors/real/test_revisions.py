"""The age of a lease in etcd is never overestimated, whatever the members answer."""

from __future__ import annotations

from lucos.actors.real.etcd.revisions import KEPT_MAX, SILENCE_S, Revisions

LUC, OTHER = 7, 8


def heard(*answers: tuple[int, float]) -> Revisions:
    revisions = Revisions()
    for revision, at_s in answers:
        revisions.heard(LUC, revision, at_s)
    return revisions


def test_a_write_is_as_old_as_the_first_answer_that_knew_it() -> None:
    revisions = heard((10, 100.0), (12, 101.0), (12, 102.0), (15, 103.0))
    assert [revisions.age_s(revision, 104.0) for revision in (9, 10, 11, 12, 13, 15)] == [4, 4, 3, 3, 1, 1]
    assert revisions.age_s(16, 104.0) == 0.0, "nobody has heard of it yet"


def test_two_writes_at_once_both_grow_old() -> None:
    revisions = heard((10, 100.0), (11, 100.1), (11, 101.0))
    assert revisions.age_s(11, 104.0) == 3.0


def test_a_member_that_lags_behind_changes_nothing() -> None:
    revisions = heard((10, 100.0), (15, 101.0), (12, 102.0))
    assert revisions.age_s(12, 104.0) == 3.0


def test_in_restored_records_the_same_revisions_are_other_writes() -> None:
    """Leases there have just been taken: to end them would let a VM run twice."""
    restored = heard((10, 100.0), (20, 101.0))
    restored.heard(LUC, 12, 102.0, at_least=20)
    assert restored.age_s(11, 110.0) == 8.0

    other = heard((10, 100.0))
    other.heard(OTHER, 20, 101.0)
    assert other.age_s(10, 110.0) == 9.0

    away = heard((10, 100.0))
    away.heard(LUC, 20, 100.0 + SILENCE_S + 1.0)
    assert away.age_s(10, 110.0) == 10.0 - SILENCE_S - 1.0


def test_what_is_kept_has_a_bound() -> None:
    revisions = heard(*((number, float(number)) for number in range(1, 3 * KEPT_MAX)))
    now_s = 3.0 * KEPT_MAX
    assert revisions.age_s(2 * KEPT_MAX + 2, now_s) == KEPT_MAX - 2
    assert revisions.age_s(1, now_s) <= KEPT_MAX, "younger than it is, which does no harm"
