"""Scripts that were written for earlier releases keep working beside the regular command line."""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
import typer
from fake_agent import WEB1

from lucos import __version__
from lucos.api import requests
from lucos.api.web import Role
from lucos.common.errors import Refused
from support.command_lines import resolve_command
from support.machines.releases import COMMITS


@pytest.mark.parametrize("release", sorted(COMMITS.keys() - {"0.1.0", "0.2.0", __version__}))
def test_every_released_command_and_option_still_parses(release):
    lines = Path(__file__).with_name(f"commands_{release}.txt").read_text().splitlines()
    for path, _, parameters in (line.partition(": ") for line in lines if ": " in line):
        arguments = [word for word in parameters.split() if word.isupper()]
        command, rest = resolve_command([*path.split(), *arguments])
        assert rest == arguments
        current = [p for p in command.params if p.param_type_name == "argument"]
        assert arguments == [p.name.upper() for p in current[: len(arguments)]]
        assert not any(p.required for p in current[len(arguments) :])
        parser = command.make_parser(typer.Context(command))
        for option in set(parameters.split()) - set(arguments):
            for spelling in option.rstrip("=").split("|"):
                words = [spelling, *["1"] * option.endswith("="), *arguments]
                _, left, order = parser.parse_args(words)
                assert not left, (path, spelling)
                assert spelling in order[0].opts + order[0].secondary_opts, path


def parsed(line):
    command, words = resolve_command(line.split())
    return command.help, command.make_context("luc", words).params


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("stop shop --timeout=5 -wojson", "stop shop --shutdown-timeout 5 -w --format json"),
        ("deploy f --cores 2 --memory-mib 2048", "deploy f --cpus 2 --memory 2g"),
        ("quota set anna --memory-mib -1", "quota set anna --memory -1"),
        ("lab up --memory-mib 512", "lab up --memory 512m"),
        ("upgrade f --timeout 9", "cluster upgrade f --health-timeout 9"),
        ("checkpoint rm --note x", "checkpoint create rm --note x"),
        ("checkpoint --tag a", "checkpoint create --tag a"),
        ("backup run --luc", "backup create --cluster"),
        ("sim run f --laws", "sim run f --invariants"),
        ("init --node h1", "cluster create --host h1"),
        ("lab up --nodes 2", "lab up --hosts 2"),
        ("restore shop", "checkpoint restore shop"),
    ],
)
def test_old_and_new_forms_mean_the_same(old, new):
    assert parsed(old) == parsed(new)


def test_a_ve_named_ls_still_gets_its_checkpoint(agent, luc):
    agent.answers |= {"checkpoints": [], "checkpoint": []}
    assert luc("checkpoint", "ls").code == 0
    agent.answers["ps"] = [msgspec.structs.replace(WEB1, id="ls.web1")]
    assert luc("checkpoints").code == 0
    assert not agent.asked(requests.Checkpoint)
    notice = luc("checkpoint", "ls").err
    assert "creating a checkpoint" in notice
    assert "no checkpoint" in luc(*notice.partition("instead: luc ")[2].splitlines()[0].split()).out
    assert [request.target for request in agent.asked(requests.Checkpoint)] == ["ls"]


def test_roles_travel_as_their_stored_values(agent, luc):
    agent.answers |= dict.fromkeys(("adduser", "createtoken", "setrole"), Refused("not now"))
    for words in ([], ["--role", "admin"], ["--role", "operate"], ["--role", "king"]):
        luc("user", "add", "anna", *words)
        luc("token", "create", "ci", *words)
    luc("user", "role", "anna", "viewer")
    assert [each.role for each in agent.asked(requests.AddUser)] == [Role.LOOK, Role.GOVERN, Role.OPERATE]
    assert [each.role for each in agent.asked(requests.CreateToken)] == [None, Role.GOVERN, Role.OPERATE]
    assert [each.role for each in agent.asked(requests.SetRole)] == [Role.LOOK]


def test_help_hides_old_options(luc):
    assert "--timeout" not in luc("stop", "--help").out


def test_help_fits_a_screen_and_imports_no_command():
    code = "import sys\nfrom lucos.cli import main\ntry: main(['--help'])\n"
    code += "finally: assert not {'lucos.cli.commands', 'rich'} & set(sys.modules)"
    lines = subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()
    assert not any(line.startswith("More") for line in lines)
    assert 10 < len(lines) <= 24
    assert max(map(len, lines)) <= 80
