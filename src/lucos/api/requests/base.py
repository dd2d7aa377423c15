"""What all requests have in common."""

from __future__ import annotations

from typing import Any, ClassVar, Generic, NamedTuple, TypeVar, get_args

import msgspec

R = TypeVar("R", covariant=True)
_NAMING_FIELDS = ("target", "disk", "vm", "ve", "fleet", "name", "node", "image", "reference", "file")


class Command(NamedTuple):
    """The command that `luc` makes of a request, such as `operation ls`. `example` has arguments for it."""

    words: str
    example: str = ""


class Request(msgspec.Struct, Generic[R], frozen=True, forbid_unknown_fields=True):
    """`R` is the type of the result."""

    command: ClassVar[Command | None] = None
    """None if the command is written by hand."""
    carries_bytes: ClassVar[bool] = False
    """Whether the connection carries raw bytes both ways after the answer."""
    subject_fields: ClassVar[tuple[str, ...]] = _NAMING_FIELDS
    """The first of these fields that has a value gives the `subject`."""

    @property
    def op(self) -> str:
        return type(self).__name__.lower()

    @property
    def endless(self) -> bool:
        """Whether the request lasts until its client leaves. It then ends when its login expires."""
        return self.op in ("console", "screen", "connect") or getattr(self, "follow", False)

    @property
    def subject(self) -> str:
        """The name of what the request is about; "" if it has none."""
        for field in self.subject_fields:
            value = getattr(self, field, None)
            value = getattr(value, "ve", value)
            if isinstance(name := getattr(value, "name", value), str) and name:
                return name
        return " ".join(f"--tag {tag}" for tag in getattr(self, "tags", ()))

    @classmethod
    def result_type(cls) -> type[R]:
        (base,) = cls.__orig_bases__  # type: ignore[attr-defined]
        return get_args(base)[0]  # type: ignore[no-any-return]

    @property
    def args(self) -> dict[str, Any]:
        """The arguments that differ from their defaults: an older agent refuses those it does not know."""
        fields = msgspec.structs.fields(self)
        return {f.name: value for f in fields if (value := getattr(self, f.name)) != f.default}
