"""The applications of examples/ print what their READMEs show, answer the questions of the guide to SQL, and have a page."""

import shutil
import sys
from pathlib import Path

import pytest

from fluvial.settings import load_settings
from support.browsing import check_page
from support.commands import Commands, environment
from support.deployment import separate_deployment
from support.markdown import printed_by
from support.seeds import choose_for_ci
from support.sql_questions import check_questions

FOLDER = Path(__file__).parents[2] / "examples"
EXAMPLES = sorted(script.parent for script in FOLDER.glob("*/run.sh"))

pytestmark = pytest.mark.integration


@pytest.mark.extended
@pytest.mark.parametrize(
    "example",
    choose_for_ci(EXAMPLES, FOLDER / "fleet"),
    ids=lambda folder: folder.name,
)
def test_an_example_prints_the_tables_of_its_readme(example, cluster_settings, tmp_path):
    folder = shutil.copytree(example, tmp_path / example.name)
    readme, queries = (folder / "README.md").read_text(encoding="utf-8"), 0
    with separate_deployment(cluster_settings, example.name) as settings:
        commands = Commands(environment(settings), folder)
        for line in (folder / "run.sh").read_text().splitlines():
            program, *arguments = line.split()
            if program == "python":
                printed_by(" ".join([sys.executable, *arguments]), folder, commands.environment)
            elif program == "fluvial":
                printed = commands.run(*arguments).out
                if arguments[0] == "query":
                    queries += 1
                    assert printed.count("\n") > 1
                    assert printed in readme, f"{line} printed\n{printed}"
        check_questions(example.name, commands)
        commands.run("audit", "--recompute")
        check_page(load_settings(environ=commands.environment, config_file=folder / "fluvial.toml"), folder)
    assert queries >= 2
