"""The command luc energy."""

from __future__ import annotations

import time

import typer

from lucos.api import requests
from lucos.api.energy import EnergyRow
from lucos.cli.invocation import Cli
from lucos.cli.output.columns import state_style
from lucos.cli.output.render import Column, fact_lines, rows_for_people
from lucos.cli.signatures import command
from lucos.common.plain import lasted, listed
from lucos.model.energy import sources_text

app = typer.Typer()

COLUMNS = (
    Column("HOST", lambda r: r.node, keep=True),
    Column("STATUS", lambda r: r.status, lambda r: state_style(r.status)),
    Column("POWER", lambda r: f"{r.power.watts:.0f} W" if r.power else "", right=True),
    Column("SOURCE", lambda r: sources_text([r.power.source]) if r.power else "", keep=True),
    Column("USED", lambda r: _kwh(sum(r.used_kwh.values())) if r.since_s else "", right=True),
    Column("SLEPT", lambda r: lasted(r.slept_s) if r.slept_s else "", right=True),
    Column("SAVED", lambda r: _kwh(r.saved_kwh) if r.slept_s else "", right=True),
    Column("SINCE", lambda r: time.strftime("%Y-%m-%d", time.localtime(r.since_s)) if r.since_s else ""),
)


@command(app, "luc energy", "luc energy --format json")
def energy(cli: Cli) -> None:
    """Show each host's watts, and the kWh used and saved."""
    rows = cli.call(requests.Energy())
    cli.show(rows, lambda: [*rows_for_people(rows, COLUMNS), "", *fact_lines("total", _totals(rows))])


def _totals(rows: list[EnergyRow]) -> dict[str, str]:
    draws = [row.power for row in rows if row.power]
    power = sources_text(draw.source for draw in draws)
    used = sources_text(source for row in rows for source in row.used_kwh)
    saved = sources_text(row.idle.source for row in rows if row.idle and row.slept_s)
    return {
        "power": power and f"{sum(draw.watts for draw in draws):.0f} W, from {power}",
        "no reading": listed(row.node for row in rows if not row.power),
        "used": used and f"{_kwh(sum(sum(row.used_kwh.values()) for row in rows))}, from {used}",
        "saved": saved and f"{_kwh(sum(row.saved_kwh for row in rows))}, estimated from {saved}",
    }


def _kwh(value: float) -> str:
    return f"{value:.2f} kWh"
