"""The commands in docs/views.md print what the page shows, on real servers."""

from pathlib import Path

import pytest

from support.commands import environment
from support.deployment import configured, separate_deployment
from support.markdown import File, steps

PAGE = Path(__file__).parents[2] / "docs" / "views.md"

pytestmark = [pytest.mark.extended, pytest.mark.integration]


def test_commands_and_output_of_the_guide(cluster_settings, tmp_path):
    for file in (step for step in steps(PAGE) if isinstance(step, File)):
        file.write(tmp_path)
    commands = [step for step in steps(PAGE) if not isinstance(step, File)]
    assert any(command.line.startswith("fluvial sql") for command in commands)
    worker = {"declarations": str(tmp_path / "views.sql"), "shipped": False}
    with separate_deployment(configured(cluster_settings, kafka={"partitions": 2}, worker=worker), "guide") as settings:
        for command in commands:
            command.run(tmp_path, environment(settings))
