"""An option without effect gets a warning."""

from __future__ import annotations

from typer.main import get_command

from lucos.cli.main import NEEDS, OVERRIDDEN, app


def test_only_an_option_without_effect_is_named(luc, agent):
    assert (
        "--timeout has no effect with --no-wait"
        in luc("host", "drain", "h2", "--no-wait", "--timeout", 5).err
    )
    assert "--format has no effect with --file" in luc("info", "shop", "--file", "-o", "json").err
    for words in ("host drain h2 --timeout 5", "host drain h2 --no-wait", "info shop --file"):
        assert "no effect" not in luc(*words.split()).err


def test_the_rules_name_real_parameters():
    for path, rules in (*NEEDS.items(), *OVERRIDDEN.items()):
        command = get_command(app)
        for word in path.split():
            command = command.get_command(None, word)
        assert {*rules, *rules.values()} <= {each.name for each in command.params}, path
