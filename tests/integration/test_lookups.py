"""The life of a lookup on real servers: load, replay, archive, a changed declaration, and erasure."""

import json
import random
from pathlib import Path

import pytest

from fluvial.settings import Settings
from support.deployment import separate_deployment
from support.lookups import DEPLOYED, METERS, DeployedLookup
from support.messages import read_to_end

pytestmark = pytest.mark.integration


def test_versions_are_replayed_archived_and_erased(cluster_settings: Settings, tmp_path: Path) -> None:
    with separate_deployment(cluster_settings, "lookups") as settings:
        deployed = DeployedLookup(settings, tmp_path, random.Random(1))
        run = deployed.commands.run
        deployed.import_readings()
        deployed.load_versions(20)
        run("run", "--until-caught-up")
        assert deployed.differences() == []
        # The versions came after the events, but before the first worker.
        assert not any(json.loads(line)["repaired"] for line in run("ledger", "--format", "json").out.splitlines())

        # The replay writes rows under keys that no worker has seen, and that the next versions take away again.
        deployed.load_versions(10)
        run("replay", "by_tariff", "--from", "2026-03-02", "--to", "2026-03-03", code=3)  # no sink is running
        deployed.load_versions(10)
        run("run", "--until-caught-up")
        assert deployed.differences() == []

        archive = str(tmp_path / "archive")
        run("archive", METERS.topic, "--to", archive, "--decoded")
        assert "0 new versions, 0 replaced" in run("lookups", "load", "meters", archive, "--last-line-wins").out

        count = sum(version["meter"] == "a" for version in map(json.loads, _history(deployed)))
        assert "its next compaction" in run("erase", "--key", "meter=a", "--archive", archive, "--yes").out
        assert "has no meter 'a'" in run("lookups", "history", "meters", "a", code=1).err
        assert "0 new versions, 0 replaced" in run("lookups", "load", "meters", archive, "--last-line-wins").out
        records = read_to_end(settings.kafka, settings.kafka.topic(METERS.topic), 1)
        assert sum(record.value() is None for record in records) == count > 0


@pytest.mark.extended
def test_new_field_rebuilds_the_pipelines_with_the_stored_versions(cluster_settings: Settings, tmp_path: Path) -> None:
    with separate_deployment(cluster_settings, "lookup_changes") as settings:
        deployed = DeployedLookup(settings, tmp_path, random.Random(2))
        deployed.load_versions(20)
        deployed.import_readings()
        deployed.commands.run("run", "--until-caught-up")
        deployed.load_versions(10)
        assert deployed.differences()

        with_owner = 'METERS = Lookup("meters", key="meter", fields={**METERS.fields, "owner": "string"})\nTOTALS ='
        changed = DEPLOYED.replace("import Pipeline", "import Lookup, Pipeline").replace("TOTALS =", with_owner)
        (tmp_path / "declaration.py").write_text(changed)
        applied = deployed.commands.run("apply", "--yes").out

        assert "by_building is up to date" in applied
        assert "by_tariff is up to date" in applied
        assert deployed.differences() == []


def _history(deployed: DeployedLookup) -> list[str]:
    return deployed.commands.run("lookups", "history", "meters", "--replaced", "--format", "json").out.splitlines()
