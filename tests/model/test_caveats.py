"""A code decides whatever its text says. Only without a code does the text of 0.4.0 count."""

import msgspec

from lucos.actors.disks import LocalDisk
from lucos.model.vm.redundancy import is_temporary


def is_awaited(**sent):
    disk = msgspec.convert({"disk": "d1", "volume": "shop.db", **sent}, LocalDisk)
    return is_temporary(disk.at_risk, disk.caveat)


def test_nothing_waits_for_a_second_copy_that_the_store_never_makes():
    assert not is_awaited(at_risk="any words", caveat="unreplicated")
    assert not is_awaited(at_risk="the image store keeps only one copy, on h1")


def test_other_risks_are_awaited_even_those_of_a_later_release():
    assert is_awaited(at_risk="it has no replica yet")
    assert is_awaited(at_risk="any words", caveat="unheard-of")
