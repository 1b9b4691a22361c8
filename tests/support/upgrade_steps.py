"""Follows the numbered steps of docs/upgrading.md, so that the tests run what operators read."""

import re
from collections.abc import Callable
from pathlib import Path

from support.commands import Commands

_GUIDE = Path(__file__).parents[2] / "docs" / "upgrading.md"
_STEP = re.compile(r"^\d+\. .*(?:\n(?:   .*)?$)*", re.M)
_COMMAND = re.compile(r"^ +\$ fluvial (.+)$", re.M)


def follow_upgrade_steps(
    commands: Commands, start_services: Callable[[], object], stop_services: Callable[[], object] = lambda: None
) -> list[str]:
    """Return what each step has printed. The two steps without a command stop the old services and start the new ones."""
    outputs = []
    actions = iter((stop_services, start_services))
    for step in _read_steps("Upgrade a deployment"):
        if not step:
            next(actions)()
        outputs.append("".join(commands.run(*arguments).out for arguments in step))
    return outputs


def list_edits(plan: str) -> list[str]:
    """Return the lines of a plan that change tables or views. Upgrades configure topics and add routers."""
    assert re.search(r"^(No changes|Unchanged):", plan, re.M), plan
    return re.findall(r"^(?:convert|restore|copy|alter|add|rebuild|finish|remove|resolve|skip) .*", plan, re.M)


def _read_steps(heading: str) -> list[list[list[str]]]:
    """Return the arguments of each command in each step of a section."""
    [section] = re.findall(rf"^## {re.escape(heading)}\n(.*?)^#", _GUIDE.read_text(encoding="utf-8"), re.M | re.S)
    return [[line.split() for line in _COMMAND.findall(step)] for step in _STEP.findall(section)]
