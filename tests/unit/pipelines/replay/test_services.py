"""Parts of a replay: offset ranges, deleted records, generations, rate limits, and the comparison of rows."""

from collections.abc import AsyncIterator
from contextlib import closing, nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from itertools import product
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pyarrow as pa
import pytest
from typer.testing import CliRunner

from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.query import QueryTable
from fluvial.base.query.table_scan import group_keys
from fluvial.cli import build_app
from fluvial.errors import TransportError
from fluvial.pipelines.replay.comparison import compare_rows, primary_key
from fluvial.pipelines.replay.drivers.task import ReplayCounts, ReplayedRows
from fluvial.pipelines.replay.groups import partition_groups
from fluvial.pipelines.replay.passes import LogPasses, Throttle
from fluvial.pipelines.replay.plan import ReplayRequest, earliest_timestamp, pipeline_and_topic, plan_replay
from fluvial.pipelines.replay.ranges import overlapping_windows
from fluvial.pipelines.replay.resuming import unfinished_run
from fluvial.pipelines.replay.side_comparison import SideTableComparison
from fluvial.pipelines.replay.side_tables import side_name
from fluvial.pipelines.replay.spool import RowSpool
from fluvial.pipelines.replay.writing import check_table_generation
from fluvial.pipelines.shipped import DECLARATION
from fluvial.settings import Settings
from fluvial.stream_apps.log.replays import ReplayError, ReplayRecord, ReplayRecords, hiding_replay
from fluvial.stream_apps.log.sources import LogExtent
from fluvial.stream_apps.plan.graph import Catalog

NOON = 1_709_294_400_000
MINUTE = 60_000
SETTINGS = Settings()
CATALOG = Catalog([DECLARATION])


def planned(source: LogExtent, name: str = "sensor_minute", **asked: Any) -> Any:
    request = ReplayRequest(**({"pipeline": name, "begin": NOON, "end": NOON + 90_000} | asked))
    pipeline, topic = pipeline_and_topic(SETTINGS, CATALOG, name)
    return plan_replay(SETTINGS, request, pipeline, topic, source)


def test_reading_starts_at_the_first_possible_event() -> None:
    pipeline, topic = pipeline_and_topic(SETTINGS, CATALOG, "sensor_minute")
    span = overlapping_windows(pipeline, NOON, NOON + 90_000)
    # Events are up to five minutes later than their timestamp; the topic's longest pipeline adds an hour and its
    # lateness.
    assert earliest_timestamp(SETTINGS, topic, pipeline, span) == NOON - 5 * MINUTE - 61 * MINUTE
    plan = planned(LogExtent({0: (0, 100), 1: (0, 50), 2: (10, 20)}, {0: (40, NOON), 1: None, 2: (15, NOON)}))
    assert plan.stretches == {0: (40, 100), 1: (50, 50), 2: (15, 20)}
    assert plan.offsets == 65
    assert plan.notes == ("windows from 2024-03-01T12:00:00Z to 2024-03-01T12:02:00Z, widened to whole windows",)


@pytest.mark.parametrize("asked", [{"lateness": "declared"}, {"name": "network_minute"}])
def test_whole_log_is_read_if_rows_depend_on_earlier_records(asked: dict[str, Any]) -> None:
    plan = planned(LogExtent({0: (0, 100)}, {0: (40, NOON)}), **asked)
    assert plan.stretches == {0: (0, 100)}
    assert "from its first record" in plan.notes[1]


def test_range_with_deleted_records_is_rejected_with_first_complete_one() -> None:
    cut = LogExtent({0: (0, 100), 1: (30, 100)}, {0: (40, NOON), 1: (30, NOON)})
    with pytest.raises(ReplayError, match=r"retention has deleted records of iot.readings\[1\]") as refused:
        planned(cut)
    assert "--from 2024-03-01T13:07:00Z" in refused.value.hint
    plan = planned(cut, incomplete=True)
    assert plan.stretches == {0: (40, 100), 1: (30, 100)}
    assert "remaining records" in plan.notes[-1]


def test_records_deleted_long_before_the_range_are_ignored() -> None:
    assert planned(LogExtent({0: (30, 100)}, {0: (31, NOON)})).stretches == {0: (31, 100)}


@pytest.mark.parametrize("asked", [{"begin": NOON + 90_000}, {"across_partitions": True, "lateness": "declared"}])
def test_contradictory_requests_are_rejected(asked: dict[str, Any]) -> None:
    with pytest.raises(ReplayError):
        planned(LogExtent({0: (0, 100)}, {0: (40, NOON)}), **asked)


def run(generation: int, worker_generation: int = 0, destination: str = "fluvial.sensor_minute") -> ReplayRecord:
    now = datetime(2026, 1, 1, tzinfo=UTC)
    return ReplayRecord(
        "sensor_minute", generation, "done", "iot.readings", destination, now, now, "unlimited", False, {}, {},
        worker_generation, "", frozenset(), 0, 0, 0, now, now,
    )  # fmt: skip


def test_interrupted_promotion_is_not_resumed() -> None:
    killed = replace(run(1), status="writing", ends={0: 7})
    promotion = replace(run(2), status="reading", origin="sensor_minute_side")
    records = SimpleNamespace(of=lambda _: [promotion, killed])
    assert unfinished_run(cast(ReplayRecords, records), "sensor_minute", "fluvial.sensor_minute") == killed


def test_promotion_compares_after_the_sink_has_caught_up(monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[Any] = []
    found = SimpleNamespace(changed=np.array([[0, 3]]), right=np.zeros(0, np.int64))
    compared = SimpleNamespace(side="sensor_minute_side", differences=found, right=[0] * 9)
    compared.to_promote = partial(SideTableComparison.to_promote, cast(SideTableComparison, compared))

    async def sink(*_: Any, **__: Any) -> bool:
        events.append("sink")
        return True

    async def publish(_: Any, __: Any, ___: Any, rows: Any, **____: Any) -> Any:
        events.append(rows.tolist())
        return SimpleNamespace(rows=len(rows), generation=1, in_table=True, unreached=())

    def compare(*_: Any) -> Any:
        events.append("compare")
        return compared

    monkeypatch.setattr("fluvial.pipelines.replay.promotion.wait_for_table", sink)
    monkeypatch.setattr("fluvial.pipelines.replay.promotion.promote_rows", publish)
    monkeypatch.setattr("fluvial.pipelines.commands.replay._compared", compare)
    monkeypatch.setattr("fluvial.deployment.provision.lease.hold_command_lease", lambda *_: nullcontext())
    monkeypatch.setattr("fluvial.pipelines.commands.replay._show_comparison", lambda *_: None)
    done = CliRunner().invoke(build_app(), ["promote", "sensor_minute", "side", "--yes"], catch_exceptions=False)
    assert done.exit_code == 0
    assert events == ["sink", "compare", [3]]


def test_raised_generation_must_be_above_earlier_replays() -> None:
    before = [run(1), run(2), run(3, destination="sensor_minute_side")]
    assert hiding_replay(before, 0) is None  # not raised: replays should take precedence
    assert hiding_replay(before, 2) == before[1]
    assert hiding_replay(before, 3) is None
    assert (
        hiding_replay([*before, run(4, worker_generation=3)], 3) is None
    )  # started after the worker's generation was raised


def test_replay_with_lower_generation_than_the_table_is_rejected() -> None:
    check_table_generation(pa.table({"generation": [0, None, 3]}), run(4))
    check_table_generation(pa.table({"generation": pa.array([], pa.int64())}), run(4))
    with pytest.raises(ReplayError, match="generation 5, above this replay's 4"):
        check_table_generation(pa.table({"generation": [0, 5]}), run(4))


def test_throttle_limits_the_average_rate() -> None:
    now = 100.0
    throttle = Throttle(1000, lambda: now)
    assert throttle.wait_seconds(500) == pytest.approx(0.5)
    now += 0.2
    assert throttle.wait_seconds(100) == pytest.approx(0.4)
    now += 10.0  # a pause is not compensated
    assert throttle.wait_seconds(1000) == pytest.approx(1.0)
    assert Throttle(0).wait_seconds(1_000_000) == 0


@pytest.mark.parametrize("where", ["reading", "folding"])
async def test_failure_while_reading_is_raised_unwrapped(where: str) -> None:
    class Damaged:
        partition, first_offset, next_offset = 0, 0, 50

        def columns(self) -> Any:
            raise TransportError("the log is corrupt")

    async def read(_: Any) -> AsyncIterator[Any]:
        yield Damaged()
        yield Damaged()
        if where == "reading":
            raise TransportError("the log is corrupt")

    plan = planned(LogExtent({0: (0, 100)}, {0: (40, NOON)}))
    sorting = cast(Any, {0: SimpleNamespace(versions=None)})
    reader = LogPasses(plan, sorting, cast(Any, {0: None}), workers=1, rate=0, report=lambda _: None)
    with pytest.raises(TransportError, match="the log is corrupt"):
        await reader.run(read)


def test_rows_are_compared_bit_by_bit_without_provenance() -> None:
    left = pa.table({
        "k": ["a", "b", "c", "d", "e"], "window_start": [1, 1, 1, 1, 1], "sum": [0.0, 0.1 + 0.2, 1.0, float("nan"), 5.0],
        "top": [["x"], [], None, ["y"], ["z"]], "generation": [0, 0, 0, 0, 0],
    })  # fmt: skip
    right = pa.table({
        "k": ["f", "d", "c", "b", "a"], "window_start": [1, 1, 1, 1, 1], "sum": [0.0, float("nan"), 1.0, 0.3, -0.0],
        "top": [["x"], ["y"], [], [], ["x"]], "generation": [1, 1, 1, 1, 1],
    })  # fmt: skip
    found = compare_rows(["k", "window_start"], left, right)
    assert found.same.tolist() == [[2, 2], [3, 1]]
    assert found.changed.tolist() == [[0, 4], [1, 3]]
    assert (found.left.tolist(), found.right.tolist()) == ([4], [0])


@pytest.mark.parametrize("suffix", ["", "Fixed", "1a", "a-b", "a" * 40])
def test_invalid_side_table_suffix_is_rejected(suffix: str) -> None:
    assert side_name("sensor_minute", "fixed") == "sensor_minute_fixed"
    with pytest.raises(ReplayError):
        side_name("sensor_minute", suffix)


def test_rows_are_matched_by_their_clustering_columns() -> None:
    table = QueryTable("ks", "site_day", (("site", "text"),), "day", "window_start", (), then=("sensor_id",))
    rows = pa.table({"site": ["x", "x"], "window_start": [0, 0], "sensor_id": ["a", "b"], "count": [1, 2]})
    found = compare_rows(primary_key(table), rows, rows)
    assert (len(found.same), len(found.changed)) == (2, 0)


def test_large_partitions_are_read_in_groups() -> None:
    log = LogExtent(dict.fromkeys(range(6), (0, 10**8)), dict.fromkeys(range(6), (0, NOON)))
    assert list(partition_groups(planned(log), frozenset({1}), 2)) == [{0, 2}, {3, 4}, {5}]
    assert list(partition_groups(planned(log, across_partitions=True), frozenset(), 2)) == [set(range(6))]


@pytest.mark.parametrize(
    ("keys", "requests"),
    [
        ([(sensor, metric, 1) for sensor in range(3_000) for metric in "ab"], 240),
        ([("site", metric, 1) for metric in range(30)], 2),
        ([(day,) for day in range(25)], 1),
        ([(n, n, n) for n in range(7)], 7),
        ([], 0),
    ],
)
def test_groups_of_keys_select_each_partition_once(keys: list[tuple[Any, ...]], requests: int) -> None:
    selections = [list(product(*group)) for group in group_keys(keys, 25)]
    assert sorted(key for selected in selections for key in selected) == keys
    assert len(selections) == requests
    assert all(len(selected) <= 25 for selected in selections)


def test_spool_assigns_rows_to_the_only_partition_of_their_key() -> None:
    def recomputed(*keys: str) -> Any:
        return ReplayedRows({}, spans_from_strings(keys), ReplayCounts())

    with closing(RowSpool(CATALOG.engine.pipelines[0])) as spool:
        spool.add_present(pa.table({"sensor_id": list("cxa"), "metric": ["m"] * 3}))
        for partition, keys in enumerate([("a|m", "b|m"), (), ("c|m",)]):
            spool.add_recomputed(partition, recomputed(*keys))
        with pytest.raises(ReplayError, match=r"key c\|m has events in partitions 2 and 3"):
            spool.add_recomputed(3, recomputed("d|m", "c|m"))
        spool.add_present(pa.table({"sensor_id": list("bca"), "metric": ["m"] * 3}))
        tables = [*(spool.load(p)[1] for p in spool.partitions), *spool.other_rows()]
    assert ["".join(t["sensor_id"].to_pylist()) for t in tables] == ["aba", "", "cc", "x"]
