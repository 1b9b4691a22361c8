"""SQL files come without the shipped applications, unless something needs them."""

import pytest

from fluvial.errors import PipelineError, SettingsError
from fluvial.settings import settings_from
from fluvial.stream_apps.declare.shipped import APPLICATIONS, load_shipped
from fluvial.stream_apps.plan.deployed_subjects import DeployedSubjects
from fluvial.stream_apps.plan.loading import load_catalog, read_files
from fluvial.stream_apps.plan.shipped_need import choose_shipped
from support.fake_registry import LISTED_SUBJECTS, fake_registry

TABLE = "CREATE TABLE t (k INT PRIMARY KEY);"
DEPLOYED = frozenset(f"fluvial.{name}-value" for names in APPLICATIONS.values() for name in names)
EMPTY = frozenset[str]()
REGISTRY = {"registry.url": "http://registry.invalid"}
CASES = {
    "new deployment": (TABLE, {}, EMPTY, ""),
    "reads a shipped topic": ("CREATE MATERIALIZED VIEW v AS SELECT site FROM iot_readings", {}, EMPTY, ""),
    "reads a shipped view": ("CREATE MATERIALIZED VIEW v AS SELECT mean FROM Sensor_Hour", {}, EMPTY, "iot"),
    "reads its own table of such a name": (
        "CREATE TABLE site_day (k INT PRIMARY KEY); CREATE MATERIALIZED VIEW v AS FROM site_day",
        {},
        EMPTY,
        "",
    ),
    "deployed": (TABLE, {}, DEPLOYED, "iot social"),
    "a copy of one": (load_shipped("iot").sql.text, {}, DEPLOYED, "social"),
    "deployed with another prefix": (TABLE, {"kafka.topic_prefix": "other."}, DEPLOYED, ""),
    "selected": (TABLE, {"worker.pipelines": "trending_hour"}, EMPTY, "social"),
    "requested": (TABLE, {"worker.shipped": "true"}, EMPTY, "iot social"),
    "one requested": (TABLE, {"worker.shipped": "iot"}, DEPLOYED, "iot"),
    "refused": (TABLE, {"worker.shipped": "false"}, DEPLOYED, ""),
    "no servers": (TABLE, {}, None, ""),
    "its registry is down": (TABLE, REGISTRY, None, "iot social"),
}


def choose(settings, has_subject):
    return choose_shipped(settings, read_files(settings).declarations, has_subject)


@pytest.mark.parametrize(("sql", "values", "subjects", "applications"), CASES.values(), ids=CASES)
def test_an_application_is_declared_only_if_it_is_needed(tmp_path, sql, values, subjects, applications):
    (tmp_path / "views.sql").write_text(sql)
    settings = settings_from(values, {"worker.declarations": str(tmp_path / "views.sql")})
    chosen = choose(settings, lambda subject: None if subjects is None else subject in subjects)
    assert chosen == list(map(load_shipped, applications.split()))


def test_deployed_applications_are_found_among_many_subjects(tmp_path):
    path = tmp_path / "views.sql"
    path.write_text(TABLE)
    with fake_registry() as registry:
        settings = settings_from({"worker.declarations": str(path), "registry.url": registry.url})
        registry.add(1, '"string"')
        registry.subjects = {f"other-{number}": [1] for number in range(LISTED_SUBJECTS)}
        assert not choose(settings, DeployedSubjects(settings.registry).has_subject)
        registry.subjects |= {subject: [1] for subject in DEPLOYED}
        assert choose(settings, DeployedSubjects(settings.registry).has_subject)


def test_a_view_cannot_have_the_name_of_a_requested_one(tmp_path):
    (tmp_path / "views.sql").write_text(f"{TABLE} CREATE MATERIALIZED VIEW site_day AS FROM t")
    with pytest.raises(PipelineError, match="also the name of the view at <shipped iot"):
        load_catalog(settings_from({"worker.declarations": str(tmp_path / "views.sql"), "worker.shipped": "iot"}))


def test_invalid_value_names_the_setting():
    with pytest.raises(SettingsError, match=r"'worker\.shipped' in"):
        settings_from({"worker.shipped": "perhaps"})
