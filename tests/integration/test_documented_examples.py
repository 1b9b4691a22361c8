"""The commands of the README and the first tutorial, run in an empty folder, and their output."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.markdown import Command, File, printed_by, steps

ROOT = Path(__file__).parents[2]
PAGES = (*ROOT.glob("docs/**/first-steps.md"), ROOT / "README.md")

# The pages share their servers and events, so these commands only run for the first page that has them.
SHARED = ("fluvial up", "fluvial down", "fluvial simulate ")

pytestmark = [pytest.mark.extended, pytest.mark.integration]


def test_commands_print_the_documented_output(tmp_path: Path) -> None:
    inherited = {
        k: v
        for k, v in os.environ.items()
        if not k.startswith("FLUVIAL_") or k in ("FLUVIAL_CACHE_DIR", "FLUVIAL_JAVA")
    }
    environment = inherited | {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "COLUMNS": "100",
        "LINES": "24",
        "FLUVIAL_LOG_FORMAT": "text",
    }
    commands = [(page, step) for page in PAGES for step in steps(page) if isinstance(step, Command)]
    for file in (step for page in PAGES for step in steps(page) if isinstance(step, File)):
        file.write(tmp_path)
    outputs: dict[tuple[Path, str], str] = {}
    try:
        for page, command in sorted(commands, key=lambda x: x[1].line == "fluvial down"):
            line, _, rest = command.line.partition(" | ")
            earlier = [
                text
                for (other, run), text in outputs.items()
                if other != page and run == line and line.startswith(SHARED)
            ]
            text = earlier[0] if earlier else printed_by(line, tmp_path, environment)
            outputs.setdefault((page, line), text)
            command.check(printed_by(rest, tmp_path, environment, text) if rest else text)
    finally:
        subprocess.run(["fluvial", "down", "--delete"], cwd=tmp_path, env=environment, check=True, timeout=120)
    for page in PAGES:
        subcommands = [line.split()[1] for other, line in outputs if other == page and line.startswith("fluvial ")]
        assert subcommands[0] == "up"
        assert {"query", "sql"} & set(subcommands)
