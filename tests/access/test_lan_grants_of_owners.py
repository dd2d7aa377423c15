"""Only an admin widens the filter of a LAN."""

from __future__ import annotations

import pytest

from lucos.access.quotas.fields import Reach, check_earlier, check_ve
from lucos.api import requests as r
from lucos.common.errors import Forbidden, InputError
from lucos.environments.accounts import Account, Quota
from lucos.environments.vefile.reader import parse_ve
from lucos.model.ve.edits import Edits, NicEdit
from lucos.resources.messages import HOST, LansChanged
from support.web.owners import owned_luc, ve_file

GRANTS = ["filter = false", 'vlans = [10, "20-29"]', 'extra_addresses = ["192.0.2.9", "2001:DB8::/48"]']
LAN, CARD = 'lan = "office"\n', '\n[[vm.card]]\nlan = "office"\n'


def ve(text):
    return parse_ve(ve_file("net", text).text)


@pytest.mark.parametrize("check", [check_ve, check_earlier])
@pytest.mark.parametrize("grant", GRANTS)
def test_a_grant_stays_with_one_nic_on_its_lan(grant, check):
    reach = Reach(Account("anna", since_s=0, quota=Quota(lans=("office", "dmz"))), ["mini"], ())
    granted = ve(CARD + grant + CARD)
    for text in ("cpu = 2" + CARD + grant + CARD, LAN + grant, CARD + CARD + grant + CARD, LAN):
        check(reach, ve(text), granted)
    for text, known in (
        (LAN + grant, None),
        (LAN + grant, ve(LAN)),
        (2 * (CARD + grant), granted),
        (f'lan = "dmz"\n{grant}', granted),
        (f'[[vm]]\nname = "other"\n{LAN}{grant}', granted),
        (LAN + "vlans = [10, 11]", granted),
    ):
        with pytest.raises(Forbidden):
            check(reach, ve(text), known)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("filter = false", "filter is for a NIC on a LAN"),
        (LAN + "vlans = [4095]", "VLAN ids are 1 to 4094"),
        (CARD + 'vlans = ["9-2"]', "VLAN ids are 1 to 4094"),
        (LAN + 'extra_addresses = ["192.0.2.9/24"]', 'write "192.0.2.9" for one address'),
        (LAN + 'extra_addresses = ["fe80::1%eth0"]', "no IP address or prefix"),
    ],
)
def test_a_bad_grant_names_the_allowed_values(text, said):
    with pytest.raises(InputError) as refused:
        ve(text)
    assert said in refused.value.message + refused.value.hint


@pytest.mark.slow
def test_no_command_of_an_owner_lifts_the_filter(tmp_path):
    def filtering(on):
        return r.Edit("net.db", Edits(nics=(NicEdit(1, filter=on),)))

    def refused(request):
        with pytest.raises(Forbidden, match="filter = false"):
            luc.anna(request)

    with owned_luc(tmp_path) as luc:
        for agent in luc.agents.values():
            agent.runtime.deliver(HOST, LansChanged(("office",)), "test")
        luc.root(r.SetQuota("anna", lans=("office",)))
        refused(r.Run(file=ve_file("net", LAN + "filter = false")))
        luc.anna(r.Run(file=ve_file("net", LAN)))
        refused(filtering(False))
        luc.root(filtering(False))
        luc.anna(r.Edit("net.db", Edits(notes="router", nics=(NicEdit(lan="office"),))))
        assert not luc.anna(r.Info("net.db")).spec.lan.filter
        luc.anna(r.Clone("net", "copy", start=False))
        copy = luc.anna(r.Info("copy"))
        assert "filter" not in copy.file
        assert [link.granted for link in luc.anna(r.Info(copy.vms[0].id)).spec.links] == [False, False]
        luc.anna(r.Checkpoint("net"))
        luc.root(filtering(True))
        assert luc.anna(r.Info("net.db")).spec.lan.filter
        refused(r.Restore("net"))
