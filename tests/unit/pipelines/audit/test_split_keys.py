"""The cause of split keys, what a replay must include, and split windows in the comparison with recomputed rows."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.formats.parsing.timestamps import datetime_from_ms
from fluvial.base.transport.partitioner import partition_for
from fluvial.deployment.ledger.partitioners import crc32_partition, explain_placement, fnv1a_partition
from fluvial.deployment.ledger.split_topics import SplitPipeline, SplitTopic
from fluvial.operations.audit.options import WindowStarts
from fluvial.pipelines.audit.split_keys import KeyOverlap, ReplayScope, assess_damage, split_pipeline
from fluvial.pipelines.declare.windows import Session, Tumbling
from fluvial.pipelines.oracle.comparison import OFFSET_BITS, AuditContext, FoundRow, TableComparison
from fluvial.pipelines.oracle.oracle import Record
from fluvial.pipelines.oracle.recompute import Recompute
from fluvial.pipelines.oracle.split_windows import CombiningReplay, find_split_windows
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.stream_apps.declare.tables import Table
from fluvial.stream_apps.log.replays import DONE, PARTIAL
from fluvial.stream_apps.worker.placement import EventPlacement

KEYS = [b"meter-%d" % number for number in range(60)]
SECONDS = PlannedPipeline(
    source="readings",
    event="test.Reading",
    key=("id",),
    window=Tumbling(1_000),
    aggregates=("count",),
    table=Table("seconds", ("id",), retention_days=0),
    time="partition",
    lateness_ms=0,
)
SESSIONS = replace(SECONDS, window=Session(100))
PLACEMENTS = {
    0: EventPlacement(first_event_ms=10),
    1: EventPlacement(
        5, first_misplaced_ms=2_500, last_misplaced_ms=7_500, last_misplaced_offset=40, first_event_ms=20
    ),
}


def murmur2_partition(key: bytes, partitions: int) -> int:
    return int(partition_for(spans_from_strings([key]), partitions)[0])


@pytest.mark.parametrize(
    ("partitioner", "explanation"),
    [
        (crc32_partition, "CRC-32"),
        (fnv1a_partition, "FNV-1a"),
        (lambda key, _: murmur2_partition(key, 5), "murmur2 when the topic had 5 of its 8 partitions"),
    ],
)
def test_known_partitioner_is_named(partitioner: Any, explanation: str) -> None:
    placed = [(key, choose(key, 8)) for key in KEYS for choose in (murmur2_partition, partitioner)]
    assert explain_placement(placed, 8).startswith(explanation)


def test_unknown_placement_is_not_explained() -> None:
    assert explain_placement([(key, number % 8) for number, key in enumerate(KEYS)], 8) is None


def test_message_escapes_the_key_and_counts_other_record_keys() -> None:
    pipeline = SplitPipeline("seconds", 1, {b"a\nb": [0, 3]}, 1_500, 2_001)
    split = SplitTopic("readings", "id", 4, (pipeline,), with_other_key=1_200, with_right_key=0)
    assert split.problem.endswith("such as id 'a\\nb' in partitions 0 and 3")
    assert split.cause == "1,200 misplaced events have another record key than id"
    assert pipeline.command.endswith("--across-partitions --from 1970-01-01T00:00:01Z --to 1970-01-01T00:00:03Z")


@pytest.mark.parametrize(
    ("pipeline", "until_ms", "complete_from_ms", "expected"),
    [
        (SECONDS, None, None, ReplayScope(2_500, 7_501, {1: 40})),
        (SECONDS, 9_000, None, ReplayScope(2_500, 7_501, {1: 40})),
        # All producers have changed to the other partitioner.
        (SECONDS, 4_000, None, ReplayScope(2_500, 4_001, {})),
        (SECONDS, None, 5_000, ReplayScope(5_000, 7_501, {1: 40})),
        # Historic events in a log whose beginning is deleted.
        (SECONDS, None, 10**12, ReplayScope(2_500, 7_501, {1: 40})),
        (SESSIONS, None, None, ReplayScope(10, 7_601, {1: 40})),
    ],
)
def test_damage(
    pipeline: PlannedPipeline, until_ms: int | None, complete_from_ms: int | None, expected: ReplayScope
) -> None:
    assert assess_damage(pipeline, KeyOverlap(1, {}, until_ms), PLACEMENTS, complete_from_ms) == expected


@pytest.mark.parametrize(
    "change",
    [
        {},
        {"status": PARTIAL},
        {"across_partitions": False},
        {"into_result_topic": False},
        {"range_begin": datetime_from_ms(3_000)},
        {"range_end": datetime_from_ms(7_000)},
        {"ends": {0: 99, 1: 40}},
    ],
    ids=str,
)
def test_only_a_complete_replay_across_partitions_corrects_the_damage(change: dict[str, Any]) -> None:
    replay = {
        "status": DONE,
        "across_partitions": True,
        "into_result_topic": True,
        "range_begin": datetime_from_ms(2_000),
        "range_end": datetime_from_ms(8_000),
        "ends": {0: 0, 1: 41},
    }
    assert ReplayScope(2_500, 7_501, {1: 40}).is_corrected_by(SimpleNamespace(**replay | change), SECONDS) == (
        not change
    )


def recompute(pipeline: PlannedPipeline, *times_by_partition: list[int]) -> list[Recompute]:
    """Return the recomputed partitions with events of one key at these times; all windows are closed."""
    parts = []
    for partition, times in enumerate(times_by_partition):
        parts.append(Recompute(pipeline, partition=partition, replayed=[WindowStarts()]))
        for offset, time in enumerate(times):
            parts[-1].handle(Record(offset, time, "event", b"a", {"id": "a", "event_time": time}))
        parts[-1].handle(Record(len(times), 0, "tick", None, None, 10**6))
    return parts


def compare(parts: list[Recompute], row: dict[str, Any], ends: dict[int, int] | None = None) -> TableComparison:
    combining = {1: CombiningReplay(WindowStarts(), ends)} if ends else {}
    context = AuditContext(0, {part.partition: part.offset + 1 for part in parts}, 0, combining=combining)
    comparison = TableComparison(SECONDS, parts, context, limit=10)
    comparison.row(FoundRow(row, {"count": row["generation"] << OFFSET_BITS | row["source_offset"]}))
    comparison.finish()
    return comparison


def test_row_that_equals_one_partitions_part_is_wrong() -> None:
    parts = recompute(SECONDS, [1_100], [1_200, 1_300])
    comparison = compare(parts, next(parts[1].final_rows()))
    assert [(d.kind, d.found) for d in comparison.differences] == [("split", [0, 1])]
    assert split_pipeline(SECONDS, "id", comparison.split) == SplitPipeline("seconds", 1, {b"a": [0, 1]}, 1_000, 1_001)


@pytest.mark.parametrize(
    ("count", "ends", "kinds"), [(3, {0: 2, 1: 3}, []), (2, {0: 2, 1: 3}, ["cell"]), (2, {0: 2, 1: 1}, ["split"])]
)
def test_row_of_a_replay_is_compared_with_all_partitions(count: int, ends: dict[int, int], kinds: list[str]) -> None:
    parts = recompute(SECONDS, [1_100], [1_200, 1_300])
    origin = {"generation": 1, "source_partition": -1, "source_offset": max(ends.values()) - 1}
    comparison = compare(parts, next(parts[1].final_rows()) | origin | {"count": count}, ends)
    assert [d.kind for d in comparison.differences] == kinds
    assert bool(comparison.split) == (kinds == ["split"])


@pytest.mark.parametrize(
    ("pipeline", "times", "starts"),
    [
        (SECONDS, ([1_999], [2_000]), []),
        (SESSIONS, ([0, 300], [101]), []),
        (SESSIONS, ([0, 200, 900], [100]), [0, 100, 200]),
    ],
)
def test_key_that_moves_between_windows_is_not_split(pipeline: PlannedPipeline, times: Any, starts: list[int]) -> None:
    assert sorted(start for _, start in find_split_windows(pipeline, recompute(pipeline, *times))) == starts
