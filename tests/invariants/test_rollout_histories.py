"""Rollouts in simulated chains of shops: at scale, and with random cuts and crashes."""

import os
from random import Random
from statistics import mean

import pytest

from lucos.api import requests
from lucos.model import VmState
from lucos.model.vefile import VeFile
from lucos.simulator.pin_store import PIECES
from lucos.sites.trials.records import TRIALS, Phase
from support.chain_terminal import chain_terminal

OFFICES = ("hq", "depot")
SEEDS = int(os.environ.get("LUC_ROLLOUT_SEEDS", "4"))


def roll_out(chain, image, waves=""):
    text = (
        f'[ve]\nname = "till"\nimage = "{image}"\neach_site = "tag:shop"\n'
        '[[vm]]\nname = "pos"\nmemory_mib = 256\ncheck = "agent"\n'
        '[[disk]]\nname = "sales"\nvm = "pos"\nsize_gib = 2000\n'
        "[update]\ntimeout_s = 20\nhealthy_s = 4\n"
    )
    chain.call("hq", requests.ApplyRollout(VeFile(text), waves))


def running(chain, image):
    """The shops whose till runs the image, and is not on trial."""

    def runs(site):
        guest = chain.guests(site).get("till.pos")
        is_up = guest and guest.state is VmState.RUNNING and guest.spec.image.startswith(f"{image}-")
        return is_up and chain.record(site, TRIALS, "till").has_ended

    return {*filter(runs, chain.shops)}


def converge(chain, image, sites):
    chain.until(lambda: running(chain, image) >= {*sites}, step_s=5.0)
    behind = {*sites} - running(chain, image)
    assert not behind, {site: chain.record(site, TRIALS, "till") for site in sorted(behind)[:3]}


def loads_without_the_primary(sites):
    """The mean and the highest load of a shop, in messages from other sites per second."""
    with chain_terminal(sites - len(OFFICES), offices=OFFICES, keep_events=False) as chain:
        cluster, cut = chain.cluster, chain.shops[1::10]
        roll_out(chain, "v1")
        converge(chain, "v1", chain.shops)
        for site in cut:
            cluster.cut([site])
        nodes, began_s = cluster.simulation.nodes, chain.now_s
        before = {name: node.messages for name, node in nodes.items()}

        roll_out(chain, "v2", "1,10%,100%")
        assert len(chain.until(lambda: running(chain, "v2"))) == 1
        cluster.crash_host("hq")
        converge(chain, "v2", {*chain.shops} - {*cut})
        assert running(chain, "v1") == {*cut}
        cluster.heal()
        converge(chain, "v2", chain.shops)

        took_s = chain.now_s - began_s
        loads = {name: (node.messages - before[name]) / took_s for name, node in nodes.items()}
        of_shops = [loads[site] for site in chain.shops]
        sends = max(count for cell in cluster.cells for count in cell.pins.sent_pieces.values()) / PIECES
        print(
            f"{sites} sites: {took_s:.0f} s, at most {sends:g} sends; messages/s of a shop: mean "
            f"{mean(of_shops):.2f}, highest {max(of_shops):.2f}; of the relay: {loads['depot']:.1f}"
        )
        assert sends <= 10
        return mean(of_shops), max(of_shops)


def test_three_shops_converge_although_one_is_cut_off_and_the_primary_is_lost():
    loads_without_the_primary(5)


@pytest.mark.slow
@pytest.mark.parametrize("sites", [30, 200])
def test_many_sites_converge_with_the_load_of_ten(sites):
    for few, many in zip(loads_without_the_primary(10), loads_without_the_primary(sites), strict=True):
        assert many <= 1.5 * few


def disturb(chain, random, longest_s):
    """Cuts, one-way cuts, new addresses, power cuts and agent restarts. Each ends before the next."""
    cluster = chain.cluster
    for _ in range(5):
        chain.wait(random.uniform(0, 12))
        busy = [site for site in chain.shops if chain.record(site, TRIALS, "till").is_active]
        site = random.choice(busy if busy and random.random() < 0.6 else cluster.names)
        faults = {
            "cut": lambda site: cluster.cut([site], oneway=random.random() < 0.3),
            "address": chain.wan.reset_router,
            "power": cluster.crash_host,
            "agent": lambda site: cluster.simulation.nodes[site].crash(),
        }
        faults[fault := random.choice([*faults])](site)
        print(f"{chain.now_s:.1f} s: {fault} of {site}")
        chain.wait(random.uniform(1, longest_s))
        cluster.heal()
        if not cluster.simulation.nodes[site].up:
            cluster.repair_host(site)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_bad_image_stays_in_the_first_wave_and_no_data_disk_goes_back(seed):
    with chain_terminal(4, offices=OFFICES, seed=seed) as chain:
        random, tills = Random(seed), [*map(chain.keep_selling, chain.shops)]
        roll_out(chain, "v1")
        converge(chain, "v1", chain.shops)

        roll_out(chain, "bad", "1,100%")
        disturb(chain, random, 8.0)  # the next shop would replace one that is silent for a minute
        assert chain.until(lambda: chain.ran_bad)
        converge(chain, "v1", chain.shops)
        chain.wait(90)
        (first,) = chain.ran_bad
        assert chain.record(first, TRIALS, "till").phase is Phase.ROLLED_BACK

        roll_out(chain, "v2", "1,100%")
        disturb(chain, random, 90.0)
        converge(chain, "v2", chain.shops)
        chain.wait(30)
        chain.call("hq", requests.UndoRollout("till"))
        disturb(chain, random, 30.0)
        converge(chain, "v1", chain.shops)
        assert chain.ran_bad == {first}
        assert all(any(disk.writes for disk in it.latest.values()) for it in tills)
