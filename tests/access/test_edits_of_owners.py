"""An owner's edits obey the quota and the rules for VE files."""

import pytest

from lucos.api import requests as r
from lucos.common.errors import AlreadyExists, Forbidden, Refused
from lucos.model.ve.edits import DiskEdit, Edits, NicEdit, PortEdit


@pytest.mark.slow
def test_an_owner_edits_within_the_quota(luc):
    luc.root(r.SetQuota("anna", lans=("guests",), memory_mib=512))
    luc.anna(r.Launch("mini", "wiki"))
    luc.bob(r.CreateDisk("vault", 1))
    luc.root(r.Edit("wiki", Edits(ports=(PortEdit(443),))))
    for kind, edits in (
        (Refused, Edits(memory_mib=600)),
        (Forbidden, Edits(ports=(PortEdit(22),))),
        (Forbidden, Edits(nics=(NicEdit(lan="office"),))),
        (Forbidden, Edits(nics=(NicEdit(lan="guests", filter=False),))),
        (AlreadyExists, Edits(disks=(DiskEdit("vault"),))),
    ):
        with pytest.raises(kind):
            luc.anna(r.Edit("wiki", edits))
    luc.anna(r.Edit("wiki", Edits(memory_mib=256, disks=(DiskEdit("data", 1),), protected=True)))
    (vm,) = luc.anna(r.GetSettings("wiki")).vms
    assert (vm.memory_mib, len(vm.ports), vm.protected) == (256, 1, True)
    assert [row.name for row in luc.anna(r.Disks())] == ["data"]
