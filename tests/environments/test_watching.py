"""With many VEs, reconcilers read records when a watch reports a change."""

import pytest
from msgspec.structs import replace
from ve_stories import Story

from lucos.actors.ports import RegistryGet
from lucos.environments.messages import SwitchVe
from lucos.model import Restart, VeState
from lucos.overlay import successor_order
from lucos.registry.encoding import write


@pytest.fixture
def many():
    story = Story(6)
    for number in range(20):
        story.started(f"ve{number}", "vm", restart=Restart.ON_FAILURE)
    story.pass_time(10.0)
    yield story
    story.check()


def test_records_that_do_not_change_are_read_once_a_minute(many):
    messages = []
    many.luc.simulation.observers.append(lambda _now_s, _to, _sender, message: messages.append(message))
    many.pass_time(120.0)
    assert sum(isinstance(m, RegistryGet) and m.prefix == "vm/ve7." for m in messages) == 2


def test_a_goal_is_reached_whose_writer_told_nobody(many):
    store, goal = many.luc.registry, replace(many.records["ve/ve7"], state=VeState.STOPPED, settled=False)
    store.answer("h1", write("ve/ve7", goal, store.records["ve/ve7"].version)(1), many.luc.simulation.now_s)
    many.until(lambda: not many.where("ve7.vm"), 5.0)


def test_a_lease_that_ends_is_noticed_without_a_change_of_a_record(many):
    names, messages = many.luc.names, []
    ve = next(f"ve{n}" for n in range(20) if successor_order(names, f"ve{n}")[0] != many.where(f"ve{n}.vm"))
    many.luc.simulation.observers.append(lambda _now_s, _to, _sender, message: messages.append(message))
    many.luc.registry.cut_off.add(many.where(f"{ve}.vm"))
    many.pass_time(15.0)
    assert any(isinstance(m, SwitchVe) and m.restart == (f"{ve}.vm",) for m in messages)


def test_vms_of_a_lost_host_restart(many):
    many.luc.fleet.crash_host(home := many.where("ve7.vm"))
    many.until(lambda: many.where("ve7.vm") not in ("", home), 15.0)
