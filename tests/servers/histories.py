"""Histories of commands and faults on four stock Debian servers: `tests/servers/histories.py --seed 1`."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter
from contextlib import closing
from itertools import islice
from pathlib import Path
from random import Random

from history import A, B, Broken, History
from machines import Bed
from stories import draw

from servers import Servers
from support.history import stock_servers
from support.stock_debian import newest_package, with_package

HOSTS = 4
_STATE = "luc node ls; luc ps; luc disk ls; luc disk ls --set-aside; luc events | tail -n 40; true"


def run(servers: Servers, seed: int, numbers: list[int], counts: Counter[str]) -> None:
    """Raises `Broken` at the first history that breaks a law."""
    drawn = [*islice(draw(seed), max(numbers))]
    earlier = History(servers, Random(), Counter())
    earlier.clear(earlier.files())  # on machines that were kept
    at_first = earlier.files()
    for number in numbers:
        title, story = drawn[number - 1]
        print(f"history {number}: {title.replace('_', ' ')}", flush=True)
        history = History(servers, Random(f"{seed} {number}"), counts)
        try:
            story(history)
            history.audit()
            history.clear(at_first)
        except Broken as error:
            print(servers.machines[history.desk()].sh(f"exec 2>&1; {_STATE}"))
            raise Broken(f"{error}\nonce more: make histories-servers SEED={seed} ONLY={number}") from None
        counts["histories"] += 1
    earlier.wait(earlier.replicas, calm_s=900.0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--histories", type=int, default=20, help="how many")
    parser.add_argument("--seed", type=int, default=1, help="chooses all but the first four")
    parser.add_argument("--only", type=int, nargs="+", metavar="NUMBER", help="just these")
    parser.add_argument(
        "--all-operations", action="store_true", help="run the history of all operations, on three servers"
    )
    parser.add_argument("--source", type=Path, help="a checkout whose sources replace the package's")
    parser.add_argument("--bed", default=f"t{os.getpid()}", help="the name of the machines' bed")
    parser.add_argument(
        "--keep", action="store_true", help="leave the machines on, for a look or the next run"
    )
    asked = parser.parse_args()
    bed, counts, began_s = Bed(asked.bed, asked.source), Counter[str](), time.monotonic()
    try:
        kept = bed.folder.exists()
        hosts = 3 if asked.all_operations else HOSTS
        servers = Servers(bed, bed.up(hosts, [] if kept else with_package(newest_package())))
        if not kept:
            servers.set_up()
        servers.watch(stock_servers.VMS if asked.all_operations else [A, B])
        with closing(servers.observer):
            time.sleep(1.0 if kept else 0.0)  # it reads what earlier guests said
            if asked.all_operations:
                stock_servers.run_on(servers, range(asked.seed, asked.seed + asked.histories), counts)
            else:
                run(servers, asked.seed, asked.only or [*range(1, asked.histories + 1)], counts)
    except Broken as error:
        sys.exit(f"what must hold did not: {error}")
    finally:
        print(f"in {time.monotonic() - began_s:.0f} s:")
        for what, count in sorted(counts.items()):
            print(f"{count:6}  {what}")
        if asked.keep:
            print(
                f"look at them: python tests/servers/machines.py --bed {asked.bed} sh h1; remove them: … down"
            )
        else:
            bed.down()


if __name__ == "__main__":
    main()
