"""Filters and computed fields, from decoded events to the ledger; `test_engine_equals_oracle` has the rules."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from fluvial import Computed, Table, Tumbling
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.schema import DatumWriter, StaticSchemas
from fluvial.base.formats.columnar.columns import doubles, longs, spans_from_strings
from fluvial.base.formats.columnar.records import EventColumns, RecordColumns
from fluvial.base.transport.dead_letter_limit import DeadLetterLimit
from fluvial.errors import CheckpointError, PipelineError, SchemaError
from fluvial.pipelines.operators import functions
from fluvial.pipelines.operators.functions import apply_functions
from fluvial.pipelines.oracle.oracle import Record, run
from fluvial.pipelines.plan.graph import plan_topics
from fluvial.pipelines.plan.planned import PlannedPipeline
from fluvial.pipelines.plan.result_table import table_spec
from fluvial.pipelines.plan.row_schemas import result_schema
from fluvial.stream_apps.checkpoints.snapshots import arrays_of
from fluvial.stream_apps.worker.operators.batch import EVENT, StageBatch
from fluvial.stream_apps.worker.operators.protocol import StageOutput
from fluvial.stream_apps.worker.stage import PartitionStage
from support.engine import rows_of, to_list

NULLABLE = {"type": ["null", "string"], "default": None}
ORDER = {
    "type": "record",
    "name": "Order",
    "fields": [
        {"name": "store", "type": "string"},
        {"name": "customer", **NULLABLE},
        {"name": "event_time", "type": "long"},
        {"name": "cents", "type": ["null", "long"], "default": None},
        {"name": "paid", "type": "boolean"},
    ],
}
PAID = PlannedPipeline(
    source="orders",
    event="Order",
    key=("store", "kind"),
    window=Tumbling(60_000),
    lateness_ms=0,
    early_ms=0,
    value="amount",
    distinct="customer",
    aggregates=("count", "sum", "distinct"),
    table=Table("paid", ("store",), clustering=("kind",)),
    where=lambda events: events["paid"] == 1,
    computed=(
        Computed("amount", "double", lambda events: events["cents"] / 100),
        Computed("kind", "string", lambda events: np.where(events["amount"] < 10, "small", "groß")),
    ),
)
EVERY = replace(PAID, key=("store",), value=None, aggregates=("count",), distinct=None, where=None, computed=(),
                table=Table("every", ("store",)))  # fmt: skip


def stage_of(*pipelines: PlannedPipeline) -> PartitionStage:
    limit = DeadLetterLimit(ratio=1.0, run=1_000)
    decoder = Decoder(ORDER, StaticSchemas({1: ORDER}))
    return PartitionStage(plan_topics(pipelines)["orders"], 0, decoder, limit=limit, max_ahead_ms=0)


def orders(n: int) -> list[Record]:
    """Orders a few seconds apart, some of them late; a third is not paid, a seventh has no amount."""
    rng, out = np.random.default_rng(5), []
    for i in range(n):
        event = {
            "store": f"s{rng.integers(3)}",
            "customer": None if i % 4 == 0 else f"c{rng.integers(50)}",
            "event_time": 10**11 + i * 7_000 - (200_000 if i % 11 == 0 else 0),
            "cents": None if i % 7 == 0 else int(rng.integers(2_000)),
            "paid": i % 3 != 0,
        }
        out.append(Record(i, 10**12, "event", event["store"].encode(), event))
    return out


def process(stage: PartitionStage, records: Sequence[Record]) -> StageOutput:
    writer = DatumWriter(ORDER, 1)
    offsets = [r.offset for r in records]
    n = len(records)
    values = spans_from_strings([writer.write(dict(r.event or {})) for r in records])
    keys = spans_from_strings([r.key for r in records])
    return stage.process(
        RecordColumns(
            "orders", 0, np.array(offsets), np.full(n, 10**12), keys, values, np.zeros(n, np.int64), offsets[-1] + 1
        )
    )


def test_a_stage_that_restarts_has_the_oracle_s_rows_and_ledger() -> None:
    records = orders(400)
    expected = run(PAID, records)
    stage, rows, dead = stage_of(PAID), [], []
    for begin in range(0, 400, 80):
        out = process(stage, records[begin : begin + 80])
        rows += [row for _, columns in out.rows for row in rows_of(columns)]
        dead += [letter.fields["offset"] for letter in out.dead]
        stage = restarted(stage, PAID)
    assert sorted(rows, key=str) == sorted((r for r in expected.rows if r["final"]), key=str)
    assert {row["kind"] for row in rows} == {"small", "groß"}
    assert dead == [d.offset for d in expected.dead] == [i for i in range(400) if i % 7 == 0 and i % 3]
    ledger = stage.ledger()["paid"]
    assert {name: ledger[name] for name in ("aggregated", "late", "filtered", "dead_lettered")} == {
        name: getattr(expected.ledger, name) for name in ("aggregated", "late", "filtered", "dead_lettered")
    }
    assert ledger["filtered"] == len(range(0, 400, 3))
    assert ledger["late"] > 0


def restarted(stage: PartitionStage, *pipelines: PlannedPipeline) -> PartitionStage:
    snapshot = stage.state(stage.snapshot_buffer())
    for part in snapshot["components"].values():
        part["arrays"] = arrays_of(part["arrays"])
    new = stage_of(*pipelines)
    new.restore(snapshot)
    return new


def test_an_event_only_has_to_be_valid_for_the_pipelines_that_keep_it() -> None:
    stage = stage_of(PAID, EVERY)
    out = process(stage, orders(42))
    bad = [i for i in range(42) if i % 7 == 0 and i % 3]
    assert [letter.fields["offset"] for letter in out.dead] == bad
    assert "field kind is null (pipelines: paid)" in out.dead[0].fields["error_message"]
    ledger = stage.ledger()
    assert ledger["paid"]["filtered"] == 14
    assert "filtered" not in ledger["every"]
    assert ledger["every"]["aggregated"] + ledger["every"]["late"] == 42


def test_a_checkpoint_of_another_filter_is_refused() -> None:
    stage = stage_of(PAID)
    process(stage, orders(10))
    restarted(stage, PAID)
    with pytest.raises(CheckpointError, match="fluvial apply"):
        restarted(stage, replace(PAID, where=lambda events: events["paid"] == 0))


def events() -> StageBatch:
    columns = {
        "name": spans_from_strings(["ada", None, "köln", ""]),
        "event_time": longs([1, 2, 3, 4]),
        "size": longs([5, 0, 7, 8], np.array([True, False, True, True])),
        "value": doubles([0.5, 1.5, 0.0, 2.5], np.array([True, True, False, True])),
    }
    zeros = np.zeros(4, np.int64)
    decoded = EventColumns(columns, np.ones(4, np.bool_), ())
    return StageBatch(np.full(4, EVENT, np.uint8), np.arange(4), zeros, columns["name"], zeros, decoded)


def computed(kind: Any, function: Callable[[Any], Any]) -> list[Any]:
    p = replace(PAID, key=("store",), value="cents", where=None, computed=(Computed("x", kind, function),))
    return to_list(apply_functions(p, events()).events.columns["x"])


def test_a_result_is_null_where_a_field_that_was_read_is_null() -> None:
    assert computed("long", lambda e: e["size"] + 1) == [6, None, 8, 9]
    assert computed("double", lambda e: e["size"] * e["value"]) == [2.5, None, None, 20.0]
    assert computed("string", lambda e: np.strings.upper(e["name"])) == ["ADA", None, "KÖLN", ""]


def test_a_null_can_be_replaced_and_asked_for() -> None:
    assert computed("string", lambda e: e.get("name", "nobody")) == ["ada", "nobody", "köln", ""]
    assert computed("boolean", lambda e: e.is_null("value")) == [0, 0, 1, 0]


def test_long_strings_are_handled_in_portions(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []

    def initial(e: Any) -> Any:
        sizes.append(len(e))
        return np.strings.slice(e["name"], 0, 1)

    monkeypatch.setattr(functions, "MOST_BYTES", 40)
    assert computed("string", initial) == ["a", None, "k", ""]
    assert sizes == [2, 2]


def test_a_filter_drops_events_for_which_it_is_null() -> None:
    p = replace(PAID, key=("store",), value="cents", where=lambda e: e["value"] < 2, computed=())
    assert (apply_functions(p, events()).kind == EVENT).tolist() == [True, True, False, False]


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda e: e["nothing"], "LookupError: events have no field 'nothing'"),
        (lambda e: e["value"].sum(), r"returned an array of shape \(\) for 4 events"),
        (lambda e: e["value"][:2], r"returned an array of shape \(2,\) for 4 events"),
        (lambda e: e["name"], "returned <U4, declared is double"),
    ],
)
def test_a_function_that_fails_is_named_with_its_pipeline(function: Any, message: str) -> None:
    with pytest.raises(PipelineError, match=rf"pipeline paid: computed field x \(.*test_functions.py:\d+\).*{message}"):
        computed("double", function)


def test_computed_key_fields_are_columns_of_the_table() -> None:
    rows = result_schema(PAID, ORDER)
    assert [f["name"] for f in rows["fields"]][:3] == ["store", "kind", "window_start"]
    assert table_spec(PAID, rows).columns["kind"] == "text"


def test_a_computed_field_cannot_hide_one_of_the_event() -> None:
    hiding = replace(PAID, computed=(*PAID.computed, Computed("cents", "long", lambda e: e["cents"])))
    with pytest.raises(SchemaError, match="has a field cents already"):
        result_schema(hiding, ORDER)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"computed": (Computed("kind", "double", len), PAID.computed[0])}, "kind is of type double"),
        ({"computed": (Computed("amount", "string", len), PAID.computed[1])}, "amount is a string"),
        ({"computed": (*PAID.computed, PAID.computed[0])}, "names of their own"),
    ],
)
def test_contradictory_computed_fields_are_refused(change: dict[str, Any], message: str) -> None:
    with pytest.raises(PipelineError, match=message):
        replace(PAID, **change)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("a.b", "long", len), "no name for a field"),
        (("a", "int", len), "known are string"),
        (("a", "long", 1), "not a function"),
    ],
)
def test_invalid_computed_fields_are_refused(arguments: tuple[Any, ...], message: str) -> None:
    with pytest.raises(PipelineError, match=message):
        Computed(*arguments)
