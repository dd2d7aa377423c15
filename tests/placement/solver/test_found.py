"""Problems on which the solver was wrong once: `make fuzz` found them."""

from __future__ import annotations

from pathlib import Path

import pytest
from agreement import FOUND, PLAIN, as_file, disagreement
from random_problems import random_problem

from lucos.placement.interchange import load
from lucos.placement.problem import Problem


def read(file: Path) -> Problem:
    return load(file.read_bytes())


@pytest.mark.parametrize("file", sorted(FOUND.glob("*.json")), ids=lambda file: file.stem)
def test_what_was_wrong_once_is_right(file: Path) -> None:
    plain = file.with_suffix(PLAIN)
    assert disagreement(read(file), plain=read(plain) if plain.exists() else None) == ""


def test_a_problem_is_the_same_in_its_file() -> None:
    for seed in range(20):
        problem = random_problem(seed)
        assert load(as_file(problem).encode()) == problem
