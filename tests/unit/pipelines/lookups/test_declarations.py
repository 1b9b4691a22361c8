"""What the planner makes of lookups, and what it refuses."""

from dataclasses import replace
from typing import Any

import pytest

from fluvial import Computed, Count, Declaration, Latest, Lookup, Pipeline, Sum, Tumbling, testing
from fluvial.deployment.changes.compare import describe_changes
from fluvial.deployment.provision.rights import service_rights
from fluvial.deployment.provision.topics import topic_specs
from fluvial.errors import FluvialError
from fluvial.pipelines.plan.descriptions import describe_pipeline
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.lookups import METERS, PRICES, READING, READINGS, ZONES, declare


def joining(**options: Any) -> Pipeline:
    defaults = {"source": READINGS, "join": METERS, "key": "building", "window": Tumbling(60_000), "table": "usage"}
    return Pipeline(**(defaults | {"aggregates": {"used": Sum("used")}} | options))


def planned(**options: Any) -> Pipeline:
    return Catalog([declare(joining(**options))]).engine.pipelines[0]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("my meters", "meter", {"a": "string"}), "is no name for a lookup"),
        (("meters", ("site", "meter"), {"a": "string"}), "name one field"),
        (("meters", "meter", ["building"]), "give their types"),
        (("meters", "meter", {}), "give their types"),
        (("meters", "meter", {"building": str}), 'use "string", "long", "double" or "boolean"'),
        (("meters", "meter", {"meter": "string"}), "its key meter is also among its fields"),
        (("meters", "meter", {"valid_from": "long"}), "every version has a field valid_from"),
        (("meters", "meter", {"a b": "long"}), "is no name for a field"),
    ],
)
def test_invalid_lookups_are_refused(arguments: tuple[Any, ...], message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        Lookup(*arguments)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"join": "meters"}, "join contains a str; use only Lookup there"),
        ({"join": ZONES, "key": "region"}, r"has no field id when it is joined; .*\.on\(.*meter, event_time"),
        ({"join": (PRICES, METERS)}, "has no field tariff when it is joined"),
        ({"join": METERS.on("used")}, "field used cannot be its key"),
        ({"join": (METERS, METERS)}, "have a field building before lookup meters is joined"),
        ({"join": Lookup("m", "meter", {"used": "double"})}, "have a field used before lookup m is joined"),
        ({"computed": Computed("building", "string", str)}, "has a field building already"),
        ({"join": (METERS, PRICES), "key": "price"}, "key fields are strings or integers"),
        ({"key": ("meter", "tariff"), "time": "key"}, "a lookup decides which events a key has"),
        ({"window": Latest(), "aggregates": {"n": Count()}}, r"Latest\(\) cannot join a lookup"),
        ({"table": "meters"}, "a lookup and a pipeline are named meters"),
    ],
)
def test_invalid_joins_are_refused(options: dict[str, Any], message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        planned(**options)


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (replace(METERS, fields={"building": "string"}), "two different lookups are named meters"),
        (METERS.on("zone"), "is joined on a string and on an integer"),
    ],
)
def test_pipelines_agree_about_a_lookup(other: Lookup, message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        Catalog([declare(joining(), joining(join=other, table="other"))])


def test_copies_have_no_joined_fields_and_are_placed_by_the_others() -> None:
    rekey = planned(key=("building", "zone")).rekey

    assert rekey is not None
    assert rekey.key == ("zone",)
    assert set(rekey.fields) == {"zone", "event_time", "meter", "number", "used"}
    assert planned(key=("meter", "building")).rekey is None


def test_a_lookup_that_nothing_joins_has_a_topic_too() -> None:
    catalog = Catalog([Declaration(joining(join=(), key="meter"), schemas=READING, lookups=PRICES)])

    assert [topic.name for topic in catalog.topics if topic.role == "lookup"] == ["fluvial.lookup.prices"]


def test_versions_and_starts_have_one_partition_and_no_retention() -> None:
    specs = {spec.name: spec for spec in topic_specs(Catalog([declare(joining())]), Settings().kafka, "workers")}

    versions, starts = specs["fluvial.lookup.meters"], specs["workers.lookup-starts"]
    assert (versions.partitions, versions.config["cleanup.policy"]) == (1, "compact")
    assert (starts.partitions, starts.config["cleanup.policy"], starts.config["retention.ms"]) == (1, "delete", "-1")


def test_only_some_services_may_change_a_lookup() -> None:
    catalog = Catalog([declare(joining(key=("meter", "building")))])

    def services(topic: str, operation: str) -> set[str]:
        rights = service_rights(Settings(), catalog)
        return {r.service for r in rights for acl in r.acls if topic in acl.names and operation in acl.operations}

    assert services("fluvial.lookup.meters", "Write") == {"gateway", "import", "erase"}
    assert services("fluvial.lookup.meters", "Read") >= {"worker", "replay", "import", "api", "archive", "erase"}
    assert services(READINGS.name, "Write") >= {"worker", "replay"}
    assert services("fluvial-worker.lookup-starts", "Write") == {"worker"}


def test_a_plan_names_a_changed_lookup() -> None:
    before, after = (
        planned(join=Lookup("meters", "meter", {"building": "string", **more})) for more in ({}, {"n": "long"})
    )

    assert describe_changes(describe_pipeline(before), describe_pipeline(after)) == [
        "join changes from meters on meter (building string) to meters on meter (building string, n long)"
    ]


@pytest.mark.parametrize(
    ("lookups", "message"),
    [
        ({"meter": []}, "unknown lookup 'meter'; declared lookups: meters"),
        ({"meters": [{"meter": "a"}, {"meter": "a", "floor": 1}]}, "lookup meters, version 1: .* has no field floor"),
        ({"meters": [{"meter": "a", "building": 7}]}, "lookup meters, version 0: "),
    ],
)
def test_a_test_with_invalid_versions_says_which(lookups: Any, message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        testing.run(declare(joining()), [], lookups=lookups)
