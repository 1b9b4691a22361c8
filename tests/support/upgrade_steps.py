"""Follows the numbered steps of docs/upgrading.md, so that the tests run what operators read."""

import re
from collections.abc import Callable
from pathlib import Path

from support.commands import Commands

_GUIDE = Path(__file__).parents[2] / "docs" / "upgrading.md"
_STEP = re.compile(r"^\d+\. .*(?:\n(?:   .*)?$)*", re.M)
_COMMAND = re.compile(r"^ +\$ fluvial (.+)$", re.M)


def follow_upgrade_steps(commands: Commands, replace_services: Callable[[], object]) -> list[str]:
    """Return what each step has printed. The step without a command is the one that replaces the services."""
    outputs = []
    for step in _STEP.findall(_GUIDE.read_text(encoding="utf-8")):
        lines = _COMMAND.findall(step)
        if not lines:
            replace_services()
        outputs.append("".join(commands.run(*line.split()).out for line in lines))
    return outputs
