"""Writes docs/constraints: a section and a picture for each kind of constraint, from its module.

With --check it writes nothing and exits 1 when a file is outdated.
"""

from __future__ import annotations

import inspect
import re
import sys
from pathlib import Path

from lucos.model import Constraint
from lucos.model.signature import Modes, Role
from lucos.placement.constraints import KINDS, Kind

sys.path.insert(0, str(Path(__file__).parent))

from constraint_pictures import picture

PAGES = Path(__file__).resolve().parents[1] / "docs" / "constraints"
MODES = {Modes.BOTH: "continuous or discrete", Modes.CONTINUOUS: "continuous", Modes.DISCRETE: "discrete"}
_HEADED = re.compile(r"^(Continuous and discrete|Continuous:|Discrete[:.]|Tip:)", re.MULTILINE)
_MODE_DEFINITION = re.compile(
    r"^(Discrete(: in the result)?|Continuous: (always|over the whole plan))\.\s*", re.MULTILINE
)
HEAD = """\
# All placement rules

Rules are written in [Plasma](../reference/rules.md#state-a-rule). *Continuous* rules hold at every instant of
a plan, and *discrete* rules in its result. Soft rules, and rules that are broken when a plan starts, count
only in the result. A VM that does not run cannot break a rule.

`vms` and `nodes` are sets of VMs and hosts. `sets` is a set of sets of VMs, and `groups` a set of disjoint
sets of hosts."""
FOOT = """\
## Adding one

Write a subclass of `Kind` in a new module of `src/lucos/placement/constraints`. `base.py` documents its
attributes and methods: `broken` and `broken_by_plan` for the checker, `prepare` and `lower` for the solver.
`tests/placement/constraints` compares both sides on every result of tiny clusters.

The module's docstring and `examples` make its section here. Give one example that holds, and one that does
not. If `primitives.py` cannot express the rule, add a primitive: `mypy` names the code that must handle it.
"""


def files() -> dict[str, str]:
    """Every file of the folder by its name."""
    contents = ", ".join(f"[{name}](#{name.lower()})" for name in KINDS)
    page = "\n\n".join([HEAD, contents, *map(section, KINDS.values()), FOOT])
    return {"README.md": page} | {f"{name}.svg": picture(kind.examples) for name, kind in KINDS.items()}


def section(kind: Kind) -> str:
    signature = kind.signature
    forms = [f"`{signature.name}({', '.join(form)})`" for form in (signature.takes, signature.also) if form]
    facts = [MODES[signature.modes]]
    if signature.soft:
        facts.append("may be soft")
    if signature.relocates:
        facts.append("may be `relocatable`")
    lines = [f"{plasma(rule)};" for rule in dict.fromkeys(example.rule for example in kind.examples)]
    parts = [
        f"## {signature.name}",
        f"{' or '.join(forms)}: {', '.join(facts)}",
        _paragraphs(inspect.cleandoc(sys.modules[type(kind).__module__].__doc__ or "")),
        "\n".join(["```plasma", *lines, "```"]),
        f"![Allowed and forbidden]({signature.name}.svg)",
    ]
    return "\n\n".join(parts)


def _paragraphs(docstring: str) -> str:
    """Modes and tip become paragraphs, without the definitions that the page's head gives."""
    text = _HEADED.sub(r"\n**\1**", _MODE_DEFINITION.sub("\n", docstring))
    return re.sub("\n{3,}", "\n\n", text)


def plasma(rule: Constraint) -> str:
    """The rule in Plasma syntax."""
    signature = KINDS[rule.kind].signature
    form = signature.also if signature.also and not rule.groups else signature.takes
    prefix = ">> " if not rule.continuous and signature.modes is Modes.BOTH else ""
    prefix += f"~{rule.weight} " * bool(rule.weight) + "relocatable " * rule.relocate
    vms = iter(rule.vms)
    shown = {
        Role.VMS: lambda: _set(rule.vms),
        Role.VM: lambda: next(vms),
        Role.NODES: lambda: _set(rule.nodes, "@"),
        Role.SETS: lambda: _set([_set(part) for part in rule.sets]),
        Role.GROUPS: lambda: _set([_set(part, "@") for part in rule.groups]),
        Role.RESOURCE: lambda: rule.resource,
        Role.AMOUNT: lambda: f"{rule.amount:g}",
    }
    return f"{prefix}{rule.kind}({', '.join(shown[role]() for role in form)})"


def _set(names: tuple[str, ...] | list[str], mark: str = "") -> str:
    return "{" + ", ".join(mark + name for name in names) + "}"


def stale_files() -> dict[Path, str]:
    """The expected text of each outdated file."""
    wanted = {PAGES / name: text for name, text in files().items()}
    return {path: text for path, text in wanted.items() if not path.exists() or path.read_text() != text}


def main() -> int:
    stale = stale_files()
    check = "--check" in sys.argv[1:]
    PAGES.mkdir(exist_ok=True)
    for path, text in stale.items():
        print(f"{'out of date' if check else 'wrote'}: docs/constraints/{path.name}")
        if not check:
            path.write_text(text)
    for path in () if check else {*PAGES.iterdir()} - {PAGES / name for name in files()}:
        print(f"deleted: docs/constraints/{path.name}")
        path.unlink()
    return 1 if check and stale else 0


if __name__ == "__main__":
    sys.exit(main())
