"""Requests about batch jobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from lucos.api.requests.base import Request
from lucos.model import Vjob, VjobRow
from lucos.model.vefile import VeFile


class Queue(Request[list[VjobRow]], frozen=True):
    pass


class JobFile(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A VE file as a batch job. `name`, `priority` and the times replace those in the file.

    `only`: these jobs of its array.
    `input`: what `upload` answered, if the file names an input.
    `user`: the user whose fair share is charged; by default, the caller.
    """

    file: VeFile
    name: str = ""
    only: tuple[int, ...] = ()
    input: Annotated[
        str, msgspec.Meta(pattern=r"^[0-9a-f]*\Z", description="the name that upload has returned")
    ] = ""
    user: Annotated[str, msgspec.Meta(max_length=64)] = ""
    priority: Annotated[int, msgspec.Meta(ge=-1000, le=1000)] | None = None
    duration_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    deadline_s: Annotated[float, msgspec.Meta(ge=0)] | None = None


class Submit(Request[list[VjobRow]], frozen=True):
    """Submits the jobs of all `files`, or none if one is invalid. `vjobs`: records instead of files."""

    vjobs: Sequence[Vjob] = ()
    files: tuple[JobFile, ...] = ()


class Cancel(Request[VjobRow], frozen=True):
    """Cancel a job or an array. For an array, returns its first job."""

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
    file: Annotated[
        str, msgspec.Meta(pattern=r"^[0-9a-f]*\Z", description="the name that upload has returned")
    ] = ""


class Download(Request[bytes], frozen=True):
    """Read up to 2 MiB of a job's log or results, as named in an `Exit`."""

    file: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-z.]{1,64}\Z", description="the name of a job's file")]
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0
