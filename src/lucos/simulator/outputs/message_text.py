"""The messages of schedulers in words."""

from __future__ import annotations

import msgspec

from lucos.actors import Message, actor_of, node_of
from lucos.model import Resources
from lucos.resources.messages import SCHEDULER, Execute, Executed
from lucos.resources.schedulers.dvms import messages as m

WORDS_MAX = 120


def conversation(message: Message) -> str | None:
    """Describe a DVMS protocol message. None for others, such as leases and periodic samples."""
    match message:
        case m.Visit(isp=isp, version=version, members=members):
            return f"Visit {isp} v{version}: will you join {', '.join(members)} and lead?"
        case m.Busy(isp=isp, holder=holder, full=True):
            return f"Busy for {isp}: {holder.node} has no room"
        case m.Busy(isp=isp, holder=holder):
            return f"Busy for {isp}: {holder.node} is held by {holder.isp or 'its own actions'}"
        case m.Joined(isp=isp, version=version, leader=leader, absorbed=absorbed):
            return f"Joined {isp} v{version}: {leader} leads{f', {absorbed} absorbed' if absorbed else ''}"
        case m.State(isp=isp, version=version, snapshot=snapshot):
            load = sum((i.demand for i in snapshot.instances), Resources())
            return f"State {isp} v{version}: {snapshot.node.name} at {load.cpu_pct:.0f} % CPU"
        case m.Apply(isp=isp, version=version):
            return f"Apply {isp} v{version}"
        case m.Applying(isp=isp, version=version, ok=ok):
            return f"Applying {isp} v{version}: {'agreed' if ok else 'refused'}"
        case m.Dissolve(isp=isp, outcome=outcome):
            return f"Dissolve {isp}: {outcome}"
        case m.Blocked(isp=isp, leader=leader, holder=holder):
            return f"Blocked: {isp} led by {leader} waits for {holder}"
        case m.HandOver(to=to, isp=isp, members=members):
            return f"HandOver {isp} to {to}: {', '.join(members)}"
        case m.Freed(node=node):
            return f"Freed: {node}"
        case Executed(ok=ok, error=error):
            return f"Executed: {'ok' if ok else error}"
        case _:
            return None


def in_words(message: Message) -> str:
    """Describe any message, by `conversation` or by its type and fields, truncated to `WORDS_MAX`."""
    text = conversation(message)
    if isinstance(message, Execute):
        action = message.action
        parts = type(action).__name__.lower(), action.vm, " -> ".join(action.nodes)
        text = f"Execute: {' '.join(filter(None, parts))}"
    if text is None:
        fields = (f"{name}={value}" for name, value in msgspec.structs.asdict(message).items())
        text = f"{type(message).__name__} {', '.join(fields)}".rstrip()
    return text if len(text) <= WORDS_MAX else f"{text[: WORDS_MAX - 1]}…"


def between_schedulers(to: str, sender: str) -> bool:
    """Whether a message passes between nodes, from or to a scheduler."""
    return node_of(to) != node_of(sender) and SCHEDULER in (actor_of(to), actor_of(sender))
