"""LUC OS: virtual machines over many hypervisors on many sites, with no management server."""

from lucos.compat import moved_modules as moved_modules  # makes released paths importable

__version__ = "0.5.0"
