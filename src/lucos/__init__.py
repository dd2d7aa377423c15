"""LUC OS: virtual machines over many hypervisors on many sites, with no central controller."""

from lucos import deprecated as deprecated  # makes released paths importable

__version__ = "0.1.0"
