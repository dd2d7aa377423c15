"""Which backups a site counts as its own after a VE has arrived."""

from lucos.api.backups import BackupRow
from lucos.environments.backups.former_names import FormerName
from lucos.environments.backups.inheritance import Ancestry, Heritage, with_inherited
from lucos.model.ve.rename import NameChange


def test_only_the_backups_of_that_ve_until_its_departure_are_inherited():
    rows = [
        BackupRow(what, name, time_s, luc, foreign=True, boards=(board,))
        for what, name, time_s, luc, board in (
            ("before its rename", "pos", 1.0, "paris", "a"),
            ("after its rename", "till", 3.0, "paris", "a"),
            ("of an earlier till", "till", 0.5, "paris", "b"),
            ("of a drill", "till", 3.0, "lab", "a"),
            ("of a later restore", "till", 5.0, "paris", "a"),
        )
    ]
    ancestry = Ancestry({"paris": 4.0}, (FormerName(2, NameChange("pos", "till"), ("a",)),))
    found = with_inherited(rows, [Heritage("till", ("a",), ancestry)], "lyon")
    own = {row.id: row.name for row in found if not row.foreign}
    assert own == {"before its rename": "till", "after its rename": "till"}
