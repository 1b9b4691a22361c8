"""Pipelines are named while their checkpoints do not cover the classes that they use. `test_upgrade` has a view."""

import pytest

from fluvial import Count, Declaration, Pipeline, Topic, Tumbling
from fluvial.deployment.monitoring.untracked_definitions import find_untracked_definitions
from fluvial.pipelines.plan.fingerprints import pipeline_fingerprint, rekey_fingerprint
from fluvial.stream_apps.checkpoints.format import Manifest
from fluvial.stream_apps.declare.digest_suffixes import remove_suffixes
from fluvial.stream_apps.plan.graph import Catalog

READINGS = Topic("readings", "fluvial.iot.SensorReading", key="sensor_id")


class Limits:
    hot = 90


def is_hot(events):
    return events["value"] > Limits().hot


def is_positive(events):
    return events["value"] > 0


def declare(key, condition):
    pipeline = Pipeline(
        READINGS, key=key, window=Tumbling(60_000), where=condition, aggregates={"n": Count()}, table="counts"
    )
    return Catalog([Declaration((pipeline,))])


def list_digests(catalog):
    [pipeline] = catalog.engine.pipelines
    windows = pipeline_fingerprint(pipeline, upstream_partitions=2 if catalog.engine.rekeys else 0)
    return [windows.digest, *(rekey_fingerprint(rekey).digest for rekey in catalog.engine.rekeys)]


def find(catalog, stored_digests):
    manifests = [Manifest(0, {"components": {"step": {"fingerprint": digest}}}, {}) for digest in stored_digests]
    return find_untracked_definitions(catalog, {"readings": 2}, manifests)


@pytest.mark.parametrize("key", ["sensor_id", "metric"])
def test_only_uncovered_definitions_count(key):
    with_class = declare(key, is_hot)
    without_class = declare(key, is_positive)
    assert find(with_class, map(remove_suffixes, list_digests(with_class))) == ["counts"]
    assert find(with_class, list_digests(with_class)) == []
    assert find(without_class, list_digests(without_class)) == []
    assert find(with_class, list_digests(without_class)) == [], "`fluvial plan` shows this edit"
