"""SQL files come without the shipped pipelines, unless something needs them."""

import pytest

from fluvial.errors import PipelineError, SettingsError
from fluvial.pipelines import shipped
from fluvial.settings import settings_from
from fluvial.stream_apps.declare.topics import SHIPPED_TABLES
from fluvial.stream_apps.plan.deployed_subjects import DeployedSubjects
from fluvial.stream_apps.plan.loading import load_catalog
from support.fake_registry import LISTED_SUBJECTS, fake_registry

TABLE = "CREATE TABLE t (k INT PRIMARY KEY);"
DEPLOYED = frozenset({"fluvial.sensor_minute-value", "fluvial.hashtag_minute-value"})
EMPTY = frozenset[str]()
REGISTRY = {"registry.url": "http://registry.invalid"}
CASES = {
    "new deployment": (TABLE, {}, EMPTY, False),
    "reads a shipped topic": ("CREATE MATERIALIZED VIEW v AS SELECT site FROM iot_readings", {}, EMPTY, False),
    "reads a shipped pipeline": ("CREATE MATERIALIZED VIEW v AS SELECT mean FROM Sensor_Hour", {}, EMPTY, True),
    "reads its own table of such a name": (
        "CREATE TABLE site_day (k INT PRIMARY KEY); CREATE MATERIALIZED VIEW v AS FROM site_day",
        REGISTRY,
        None,
        False,
    ),
    "deployed": (TABLE, {}, DEPLOYED, True),
    "deployed with another prefix": (TABLE, {"kafka.topic_prefix": "other."}, DEPLOYED, False),
    "selected": (TABLE, {"worker.pipelines": "sensor_hour"}, EMPTY, True),
    "raw readings": (TABLE, {"sink.raw_readings": True}, EMPTY, True),
    "requested": (TABLE, {"worker.shipped": "true"}, EMPTY, True),
    "refused": (TABLE, {"worker.shipped": "false"}, DEPLOYED, False),
    "no servers": (TABLE, {}, None, False),
    "its registry is down": (TABLE, REGISTRY, None, True),
}


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load_text(sql, settings, subjects):
        def has_subject(_, subject):
            return None if subjects is None else subject in subjects

        monkeypatch.setattr(DeployedSubjects, "has_subject", has_subject)
        (tmp_path / "views.sql").write_text(sql)
        return load_catalog(settings_from(settings, {"worker.declarations": str(tmp_path / "views.sql")}))

    return load_text


@pytest.mark.parametrize(("sql", "settings", "subjects", "has_shipped"), CASES.values(), ids=CASES)
def test_shipped_pipelines_are_declared_only_if_needed(load, sql, settings, subjects, has_shipped):
    assert bool(load(sql, settings, subjects).engine.pipelines) == has_shipped


def test_deployed_pipelines_are_found_among_many_subjects(tmp_path):
    path = tmp_path / "views.sql"
    path.write_text(TABLE)
    with fake_registry() as registry:
        settings = settings_from({"worker.declarations": str(path), "registry.url": registry.url})
        registry.add(1, '"string"')
        registry.subjects = {f"other-{number}": [1] for number in range(LISTED_SUBJECTS)}
        assert not load_catalog(settings).engine.pipelines
        registry.subjects |= {subject: [1] for subject in DEPLOYED}
        assert load_catalog(settings).engine.pipelines


def test_view_cannot_take_over_the_table_of_a_deployed_pipeline(load):
    with pytest.raises(PipelineError, match="also the name of a pipeline"):
        load(f"{TABLE} CREATE MATERIALIZED VIEW site_day AS FROM t", {}, DEPLOYED)


def test_invalid_value_names_the_setting():
    with pytest.raises(SettingsError, match=r"'worker\.shipped' in"):
        settings_from({"worker.shipped": "perhaps"})


def test_shared_code_knows_the_names_of_the_shipped_pipelines() -> None:
    assert {pipeline.name for pipeline in shipped.DECLARATION.pipelines} == SHIPPED_TABLES
