"""The audit compares the open rows of rollups: it accepts those that a worker publishes, and no others."""

import random
from collections import Counter
from datetime import timedelta

import pytest

from fluvial import Count, Declaration, Hopping, Mean, Pipeline, Sum, Tumbling
from fluvial.operations.audit.plain_reading import parse
from fluvial.pipelines.oracle.comparison import AuditContext, FoundRow, TableComparison, plain
from fluvial.pipelines.oracle.from_kafka import decode
from fluvial.pipelines.oracle.recompute import Recompute
from support.aggregates import MEASURES, measures, write_schema
from support.repairs import SteppedWorker

HOUR = timedelta(hours=1)
MINUTES = Pipeline(
    MEASURES,
    key=("region", "station"),
    window=Tumbling(timedelta(minutes=5)),
    time="partition",
    aggregates={"n": Count(), "mean": Mean("temperature")},
    table="minutes",
)
MERGED = {"n": Sum("n"), "mean": Mean("mean")}
REGIONS = Pipeline(MINUTES, key="region", window=Tumbling(HOUR), aggregates=MERGED, table="regions")
FLEET = Pipeline(REGIONS, key=(), window=Hopping(4 * HOUR, 2 * HOUR), aggregates=MERGED, table="fleet")


def recompute_partitions(worker, pipeline):
    deployment = worker._deployment
    schemas = {deployment.ids[topic]: parse(schema) for topic, schema in deployment.schemas.items()}
    stages = [stage for (topic, _), stage in worker.stages.items() if topic == pipeline.source]
    parts = [
        Recompute(pipeline, partition=stage.partition, upstream_partitions=len(stages), has_repairs=True)
        for stage in stages
    ]
    for stage, part in zip(stages, parts, strict=True):
        for record in worker.log_of(stage):
            part.handle(decode(**record._asdict(), schemas=schemas.__getitem__))
    return parts, {stage.partition: len(worker.log_of(stage)) for stage in stages}


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(6))
def test_open_rows_are_equal_unless_a_cell_is_wrong(seed, tmp_path):
    worker = SteppedWorker(Declaration(FLEET, write_schema(tmp_path)), is_live=True)
    events = measures(seed, 160, step_ms=30_000, disorder=20)
    rng = random.Random(seed)
    outcomes_by_error = {0: Counter(), 1: Counter()}
    for first in range(0, len(events), 20):
        worker.publish_events(worker.topic, events[first : first + 20])
        worker.disturb(rng)
        worker.wait(rng.choice([0, 2, 12]))
        for pipeline in worker._deployment.catalog.select("regions,fleet"):
            if not pipeline.reads_rows:
                continue
            parts, covered = recompute_partitions(worker, pipeline)
            rows = [{name: plain(value) for name, value in row.items()} for row in worker.tables()[pipeline.name]]
            open_rows = [row for row in rows if row["window_end"] > parts[row["source_partition"]].C]
            for error, outcomes in outcomes_by_error.items():
                comparison = TableComparison(pipeline, parts, AuditContext(0, covered, 0), limit=5)
                for row in open_rows:
                    comparison.row(FoundRow(row | {"n": row["n"] + error / 2}, {}))
                assert error or comparison.differences == []
                outcomes.update(comparison.outcomes)

    right, wrong = outcomes_by_error.values()
    assert right.keys() <= {"equal", "not settled"}
    assert wrong["different"] == right["equal"] > 0
