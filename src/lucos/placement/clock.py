"""The wall clock, for time budgets and statistics. Under a work budget, no decision depends on it."""

from __future__ import annotations

from time import perf_counter as now_s

__all__ = ["now_s"]
