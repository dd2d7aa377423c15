"""A drain closes a host after `luc apply` has checked its plan."""

from ve_stories import Story, environment

from lucos.environments.messages import ENVIRONMENTS, ApplyVe
from lucos.model import Boot, Plan, PlannedAction
from lucos.resources.messages import HOST, SetDraining


def test_all_vms_of_the_closed_host_boot_elsewhere(story: Story) -> None:
    story.started("shop", "a")
    shop, added, drains = environment("shop", "a", "b", "c", "d"), ("shop.b", "shop.c", "shop.d"), []
    closed = "h3" if story.where("shop.a") != "h3" else "h2"

    def drain(key: str) -> None:
        if key == "ve/shop" and not drains:
            drains.append(story.client.tell(closed, HOST, lambda c: SetDraining(c, True)))

    story.luc.registry.on_write.append(drain)
    plan = Plan(tuple(PlannedAction(number, Boot(vm, closed)) for number, vm in enumerate(added)))
    done = story.wait(story.client.tell("h1", ENVIRONMENTS, lambda c: ApplyVe(c, shop, plan)))
    assert {it.vm: it.ok for it in done.outcomes} == dict.fromkeys(added, True), done
    assert {story.where(vm) for vm in added}.isdisjoint({"", closed})
    story.check()
