"""Requests about batch jobs."""

from __future__ import annotations

from typing import Annotated

import msgspec

from lucos.api.requests.base import Request
from lucos.model import Vjob, VjobRow


class Queue(Request[list[VjobRow]], frozen=True):
    pass


class Submit(Request[list[VjobRow]], frozen=True):
    """Submits all jobs, or none if one is invalid."""

    vjobs: list[Vjob]


class Cancel(Request[VjobRow], frozen=True):
    """Of an array, the answer is its first job."""

    name: str


class Prioritize(Request[list[VjobRow]], frozen=True):
    name: str
    priority: Annotated[int, msgspec.Meta(ge=-1000, le=1000)]


class History(Request[list[VjobRow]], frozen=True):
    """Jobs that have ended and those in the queue: all, or one job or array."""

    name: str = ""


class Purge(Request[list[VjobRow]], frozen=True):
    """Deletes a job or an array from the history."""

    name: str


class Upload(Request[str], frozen=True):
    """Stores a job's input (tar with gzip), or appends to `file`. Answers with its name."""

    data: bytes
    file: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]*\Z")] = ""


class Download(Request[bytes], frozen=True):
    """2 MiB of a file that an `Exit` names; less at its end."""

    file: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-z.]{1,64}\Z")]
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0
