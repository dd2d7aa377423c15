"""The Jobs port: runs the commands of batch jobs in this host's guests, and stores their results."""

from __future__ import annotations

import msgspec

from lucos.actors.message import Answer, Ask, Message
from lucos.model.ve.vjob import Command, Exit

JOBS = "jobs"


class Task(msgspec.Struct, frozen=True):
    """A job's command in one VM. `key` identifies the job, and `attempt` counts its restarts.

    A command that is known to have `started` never starts again. `stop` ends it and keeps its results.
    """

    vm: str
    key: str
    attempt: int
    command: Command
    variables: dict[str, str] = {}
    started: bool = False
    stop: bool = False


class TaskState(msgspec.Struct, frozen=True):
    """`note` is a text for users. A command is `lost` when its guest has rebooted."""

    note: str = ""
    started: bool = False
    lost: bool = False
    exit: Exit | None = None


class RunTasks(Ask["TaskStates"], frozen=True):
    """Work on these tasks and drop all others; answered at once by `TaskStates`.

    The guest knows how far its task is, so any host can continue it.
    """

    tasks: tuple[Task, ...]


class TaskStates(Answer, frozen=True):
    by_vm: dict[str, TaskState]


class TaskChanged(Message, frozen=True):
    """To the sender of `RunTasks`: a command has started or ended."""


class KeepJobFiles(Message, frozen=True):
    """Delete the stored files of all jobs except those with these keys. No answer."""

    keys: tuple[str, ...]
