"""The constraint kinds, one per module. Every subclass of `Kind` with a signature is registered."""

from __future__ import annotations

from importlib import import_module
from inspect import getmembers, isclass
from pkgutil import iter_modules

from lucos.model import Constraint
from lucos.model.signature import Signature
from lucos.placement.constraints.base import Breach, Example, Kind

KINDS: dict[str, Kind] = {}
"""Every kind by its name."""

for _module in iter_modules(__path__):
    _loaded = import_module(f"{__name__}.{_module.name}")
    for _, _class in getmembers(_loaded, isclass):
        if (
            _class.__module__ == _loaded.__name__
            and issubclass(_class, Kind)
            and hasattr(_class, "signature")
        ):
            KINDS[_class.signature.name] = _class()

_UNKNOWN = Kind()


def meaning_of(rule: Constraint) -> Kind:
    """The rule's `Kind`. A kind that this version does not know always holds."""
    return KINDS.get(rule.kind, _UNKNOWN)


SIGNATURES: dict[str, Signature] = {name: kind.signature for name, kind in KINDS.items()}
"""The syntax of each kind. Plasma needs it to compile scripts."""

__all__ = ["KINDS", "SIGNATURES", "Breach", "Example", "Kind", "meaning_of"]
