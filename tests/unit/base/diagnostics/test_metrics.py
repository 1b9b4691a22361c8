"""The declared metrics follow the conventions of Prometheus."""

import re

import numpy as np
import pytest
from prometheus_client.parser import text_string_to_metric_families

from fluvial.base.diagnostics import metrics
from fluvial.base.diagnostics.metrics import ALL, MetricSpec
from support.metrics_port import BY_NAME

UNBOUNDED = {"sensor_id", "sensor", "author", "author_id", "key", "hashtag", "path", "client"}


@pytest.mark.parametrize("name", ALL, ids=lambda n: n.name)
def test_metric_follows_the_conventions_of_prometheus(name: MetricSpec) -> None:
    assert re.fullmatch(r"(fluvial|kafka|process)_[a-z0-9_]+", name.name)
    assert (name.kind == "counter") == name.name.endswith("_total")
    assert not re.search(r"_(ms|millis|minutes|hours|kb|mb|mebibytes)(_|$)", name.name)
    if name.unit in ("seconds", "bytes"):
        assert name.unit in name.name
    assert (name.kind == "histogram") == bool(name.bounds)
    assert list(name.bounds) == sorted(set(name.bounds))
    assert name.help.endswith(".")


@pytest.mark.parametrize("name", ALL, ids=lambda n: n.name)
def test_labels_have_limited_cardinality(name: MetricSpec) -> None:
    assert not UNBOUNDED & set(name.labels)
    assert name.shown_by


def test_metric_names_are_unique() -> None:
    assert len(BY_NAME) == len(ALL)


def test_metrics_of_public_dashboards_exist() -> None:
    assert {
        "kafka_consumergroup_group_lag",
        "kafka_consumergroup_group_lag_seconds",
        "kafka_partition_latest_offset",
    } <= {*BY_NAME}


def test_registry_contains_build_info_and_metrics() -> None:
    registry = metrics.new_registry("worker")
    metrics.counter(metrics.API_REQUESTS, registry).labels("/v1/query", "GET", "200").inc(3)
    metrics.histogram(metrics.API_SECONDS, registry).labels("/v1/query").observe(0.2)
    tally = metrics.LabelledCounter(metrics.RECORDS)
    tally.add(5, "iot.readings")
    tally.add(2, "iot.readings")
    registry.register(metrics.ServiceCollector(lambda: [tally.family()]))
    found = {s.name: s for f in text_string_to_metric_families(metrics.render(registry).decode()) for s in f.samples}
    assert found["fluvial_api_requests_total"].value == 3
    assert found["fluvial_worker_records_total"].labels == {"topic": "iot.readings"}
    assert found["fluvial_worker_records_total"].value == 7
    assert found["fluvial_build_info"].labels["service"] == "worker"


def test_distribution_counts_arrays_like_single_values() -> None:
    values = np.array([0.05, 0.1, 0.3, 7.0, 1e9, -1.0])
    together, alone = metrics.ArrayHistogram(metrics.SINK_DELAY), metrics.ArrayHistogram(metrics.SINK_DELAY)
    together.observe_all(values)
    together.observe_all(np.zeros(0))
    for v in values.tolist():
        alone.observe(v)
    assert together.cumulative() == alone.cumulative()
    buckets, total = together.cumulative()
    assert dict(buckets)["0.1"] == 3
    assert buckets[-1] == ("+Inf", 6)
    assert total == pytest.approx(values.sum())
