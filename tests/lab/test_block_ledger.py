"""The ledger of a campaign notices blocks that were flushed and are gone."""

from __future__ import annotations

from lucos.lab.campaign.observer import Ledger


def heard(*lines: str) -> Ledger:
    """Each line begins with the host on which the guest said it."""
    ledger = Ledger()
    for at_s, line in enumerate(lines):
        host, _, said = line.partition(" ")
        ledger.hear("shop.db", host, f"{said}\r", at_s)
    return ledger


def test_a_guest_may_find_more_than_it_said_to_have_flushed() -> None:
    ledger = heard("h1 found - 7", "h1 flushed - 7 3", "h2 found - 9 7:4", "h2 flushed - 9 5")
    assert ledger.flushed("shop.db") == {7: 3, 9: 5}
    assert not ledger.setbacks()


def test_a_disk_that_lacks_a_flushed_block_went_back_in_time() -> None:
    (setback,) = heard("h1 found data 7", "h1 flushed data 7 3", "h2 found data 9 7:2").setbacks()
    assert str(setback) == "data+disk went back in time on h2: it has 2 of the 3 blocks that it had on h1"


def test_a_flush_on_the_former_host_after_a_restart_is_lost() -> None:
    assert heard("h1 found - 7", "h1 flushed - 7 3", "h2 found - 9 7:3", "h1 flushed - 7 4").setbacks()


def test_a_block_that_changes_under_its_guest_is_told_once() -> None:
    assert heard("h1 damaged - 3", "h1 damaged - 3").damaged == [
        "block 3 of shop.db changed while shop.db ran on h1"
    ]
