"""Actors, their world and its ports: the sans-IO core of the real and the simulated world alike."""

from lucos.actors.calls import Calls, UnderWay
from lucos.actors.conversation import Reply, perform, success
from lucos.actors.message import (
    Answer,
    Ask,
    Datagram,
    Fallible,
    Message,
    Reminder,
    WireError,
    actor_of,
    address,
    decode_frame,
    encode_frame,
    node_of,
)
from lucos.actors.supervision import Decision, Supervisor
from lucos.actors.world import Actor, ActorFactory, Random, Timer, World

__all__ = [
    "Actor",
    "ActorFactory",
    "Answer",
    "Ask",
    "Calls",
    "Datagram",
    "Decision",
    "Fallible",
    "Message",
    "Random",
    "Reminder",
    "Reply",
    "Supervisor",
    "Timer",
    "UnderWay",
    "WireError",
    "World",
    "actor_of",
    "address",
    "decode_frame",
    "encode_frame",
    "node_of",
    "perform",
    "success",
]
