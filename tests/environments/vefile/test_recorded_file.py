"""A VE's record gives the file back, with what came beside it."""

from __future__ import annotations

import pytest

from lucos.environments.vefile.options import reading_of
from lucos.environments.vefile.reader import parse_ve
from lucos.environments.vefile.recorded import recorded_file
from lucos.model.vefile import VeFile

SHOP = '[ve]\nname = "shop"\nimage = "debian"\n[[vm]]\nname = "web"\ncount = 2\n'
RULES = SHOP + '[constraints]\nplasma = "runningCapacity(@h1, 2); lonely(web1); spread(web[1..2]);"\n'
CLOUD = SHOP + "[cloud-init]\n"
ANNA, BEN, CLEO = (f"ssh-ed25519 AAAA {name}" for name in ("anna", "ben", "cleo"))


def read_back(file: VeFile) -> VeFile:
    return recorded_file(parse_ve(file.text, reading=reading_of(file)))


@pytest.mark.parametrize(
    "file",
    [
        VeFile(RULES),
        VeFile(RULES, rules_for_all=True),
        VeFile(CLOUD + 'user_data = "\\n#!/bin/sh\\ntrue"'),
        VeFile(CLOUD + 'user_data = "setup.sh"', files={"setup.sh": "#!/bin/sh\ntrue\n"}),
        VeFile(CLOUD + f'ssh_keys = ["team", "{CLEO}"]', files={"team": f"{ANNA}\n{BEN}\n"}),
        VeFile(CLOUD + f'ssh_keys = ["a", "{CLEO}", "b"]', files={"a": f"{ANNA}\n", "b": f"{BEN}\n"}),
    ],
)
def test_the_file_comes_back_as_it_was_sent(file: VeFile) -> None:
    assert read_back(file) == file


def test_it_is_not_guessed_which_file_had_a_key() -> None:
    file = VeFile(CLOUD + 'ssh_keys = ["a", "b"]', files={"a": ANNA, "b": f"{BEN}\n{CLEO}"})
    assert read_back(file).files == {}
