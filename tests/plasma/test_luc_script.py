"""What the administrator's script means for each host, and what it cannot say."""

from __future__ import annotations

import pytest

from lucos.common.errors import InputError
from lucos.model.rules.script import ClusterRules, HostFacts
from lucos.placement.constraints import SIGNATURES
from lucos.plasma.cluster_script import compile_cluster_script

HOSTS = {"h1": HostFacts("EU-West", ("rack=r1",)), "h2": HostFacts("EU-West"), "h3": HostFacts("us")}


def compiled(text: str) -> ClusterRules:
    return compile_cluster_script(ClusterRules(text, "infra.plasma", HOSTS, revision=1), SIGNATURES).rules


@pytest.mark.parametrize(
    ("script", "ve", "hosts"),
    [
        ("ban($ALL_VMS - $my_shop, $tag.rack_r1);", "My-Shop", "h1 h2 h3"),
        ("ban($ALL_VMS - $my_shop, $tag.rack_r1);", "blog", "h2 h3"),
        ("$all = $ALL_VMS; ban($all - $shop, h1); fence($shop, h1);", "shop", "h1"),
        ("ban($ALL_VMS, h1); fence($shop, $site.EU_West);", "shop", "h2"),
        ("fence($A[1..2], $ALL_NODES - @H[1..2]);", "a2", "h3"),
        ("$shop = {h1}; fence($ve.shop, $shop);", "shop", "h1"),
        ("for $h in $site.eu_west { drain($h); }", "any", "h3"),
    ],
)
def test_the_hosts_that_a_script_leaves_to_a_ve(script: str, ve: str, hosts: str) -> None:
    rules = compiled(script)
    assert [
        name for name, host in HOSTS.items() if not rules.terms_of(name, host.site).bar(ve)
    ] == hosts.split()


@pytest.mark.parametrize(
    ("script", "said"),
    [
        ("$R1 = {h1};\nban($ALL_VMS, $R2);", "infra.plasma:2:15: ban takes nodes here, but $r2 means VMs"),
        ("$R = {h1} + $R2;", "$R mixes hosts and VMs"),
        ("ban($ALL_VMS, $site.uss);", "undefined variable $site.uss; did you mean $site.us?"),
        ("ban($ALL_VMS, $site.antarctica);", "no host is at that site: luc host ls"),
        ("ban($ALL_VMS, $tag.quarantine);", "no host has that tag: luc host tag"),
        ("ban(shop, h1);", "$shop stands for the VMs of the VE shop"),
        ("{$a, $b} = $ALL_VMS / 2;", "cannot be counted or split"),
        ("spread($shop);", "infra.plasma:1: spread is no rule for the whole cluster"),
        ("~5 ban($ALL_VMS, h1);", "cannot be soft"),
        ("resourceCapacity($ALL_NODES, memory_mib, 9000);", "a sum over several hosts"),
        ("headroom(h1, memory, 0.1);", "no resource named memory"),
        ("headroom(h1, cpu_pct, 10);", "a share below 1"),
        ("$all = h[1..900000];", "too much work"),
    ],
)
def test_what_a_script_cannot_mean_is_an_error(script: str, said: str) -> None:
    with pytest.raises(InputError) as raised:
        compiled(script)
    assert said in raised.value.message
