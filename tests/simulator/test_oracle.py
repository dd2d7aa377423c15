"""The oracle reports what the full overlay would."""

from lucos.overlay.messages import MEMBERSHIP, Attend
from lucos.simulator import SimulatedCluster


def test_a_host_learns_of_a_death_just_before_it_attends_and_again_of_the_next():
    luc = SimulatedCluster.small(1, 150, overlay="oracle")
    simulation = luc.simulation
    far = next(name for name in luc.names[1:] if name not in luc.oracle.view_of("h1"))
    for deaths in (1, 2):
        luc.crash_host(far)
        simulation.transmit("h1", "client", MEMBERSHIP, Attend((far,)))
        simulation.run(simulation.now_s + 5.0)
        assert [(e.node, e.kind, e.subject) for e in simulation.events].count(
            ("h1", "member.dead", far)
        ) == deaths
        simulation.transmit("h1", "client", MEMBERSHIP, Attend(()))
        simulation.run(simulation.now_s + 1.0)
        luc.repair_host(far)
