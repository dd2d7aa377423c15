"""Runs the image store's benchmarks: `python -m benchmarks.images [PART ...]`. Parts: see `PARTS`.

They write some GB below the folder that TMPDIR names, and remove them.
"""

from __future__ import annotations

from benchmarks.images import (
    checkpoint,
    deploy,
    drive,
    durability,
    layers,
    mounted,
    moves,
    nbd,
    store,
    streams,
    terabytes,
    workers,
    years,
)
from benchmarks.parts import Part, run_parts

PARTS: dict[str, Part] = {
    "read": store.show_read,
    "commit": store.show_commit,
    "versions": store.show_versions,
    "clone": store.show_clone,
    "checkpoint": checkpoint.show_checkpoint,
    "seal": checkpoint.show_seal,
    "checkpoints": store.show_checkpoints,
    "deploy": deploy.show_deploy,
    "fuse": mounted.show_fuse,
    "nbd": nbd.show_nbd,
    "drive": drive.show_drive,
    "replicated": drive.show_replicated,
    "busy": drive.show_busy,
    "layers": layers.show_layers,
    "localseal": layers.show_seal,
    "streams": streams.show_streams,
    "workers": workers.show_workers,
    "moves": moves.show_moves,
    "durability": durability.show_durability,
    "powercuts": durability.show_power_cuts,
    "year": years.show_year,
    "terabytes": terabytes.show_terabytes,
}


if __name__ == "__main__":
    run_parts("Benchmarks of the image store.", PARTS)
