"""`fluvial.testing.run`: what users assert about their declarations, without servers."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from fluvial import Computed, Declaration, Pipeline, Sum, Table, Tumbling
from fluvial.errors import PipelineError, SchemaError
from fluvial.stream_apps.declare.shipped import load_shipped
from fluvial.testing import run, simulate

ORDER = {
    "type": "record", "name": "Order", "namespace": "shop",
    "fields": [
        {"name": "store", "type": "string"},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-millis"}},
        {"name": "amount", "type": "double"},
        {"name": "order_id", "type": ["null", "string"], "default": None},
    ],
}  # fmt: skip
STORE_HOUR = Pipeline(
    source="shop.orders", event="shop.Order", key=("store",), window=Tumbling(timedelta(hours=1)),
    aggregates=("count", "sum"), value="amount", identity=("order_id",), table=Table("store_hour", ("store",)),
)  # fmt: skip
NINE = datetime(2026, 3, 2, 9, tzinfo=UTC)


def order(time: str | datetime, amount: float = 1.0, **more: object) -> dict[str, object]:
    return {"store": "Berlin", "event_time": time, "amount": amount} | more


@pytest.fixture
def declaration(tmp_path: Path) -> Declaration:
    (tmp_path / "shop.Order.avsc").write_text(json.dumps(ORDER))
    return Declaration((STORE_HOUR,), schema_dir=tmp_path)


def test_rows_are_those_of_the_table(declaration: Declaration) -> None:
    events = [
        order("2026-03-02T09:04Z", 20.0, order_id="a"),
        order(NINE, 4.9),
        order("2026-03-02T09:04Z", 20.0, order_id="a"),
    ]
    [row] = run(declaration, events, until="2026-03-02T09:30Z").rows
    assert (row["store"], row["window_start"], row["count"], row["sum"]) == ("Berlin", NINE, 2, 24.9)
    assert row["final"] is False


def test_time_closes_windows(declaration: Declaration) -> None:
    [row] = run(declaration, [order(NINE)], until="2026-03-04").rows
    assert row["final"] is True


def test_old_windows_do_not_expire(declaration: Declaration) -> None:
    expiring = replace(STORE_HOUR, table=Table("store_hour", ("store",), retention_days=1))
    assert len(run(expiring, [order(NINE)], schema_dir=declaration.schema_dir).rows) == 1


def test_late_events_count_and_values_that_are_not_finite_do_not(declaration: Declaration) -> None:
    late, bad = order(NINE - timedelta(hours=3)), order(NINE, float("nan"))
    result = run(declaration, [order(NINE), late, bad])
    assert [(row["window_start"], row["count"]) for row in result.rows] == [(late["event_time"], 1), (NINE, 1)]


def test_rows_are_those_of_the_given_rollup(declaration: Declaration) -> None:
    day = Pipeline(
        STORE_HOUR, key=(), window=Tumbling(timedelta(days=1)), aggregates={"total": Sum("sum")}, table="days"
    )
    result = run(day, [order(NINE, 2.0), order(NINE + timedelta(hours=1), 3.0)], schema_dir=declaration.schema_dir)
    assert [row["total"] for row in result.rows] == [5.0]
    assert len(result.tables["store_hour"]) == 2


def test_an_event_that_does_not_fit_its_schema_is_named(declaration: Declaration) -> None:
    with pytest.raises(SchemaError, match=r"event 1: .*Order"):
        run(declaration, [order(NINE), {"store": "Berlin"}])
    with pytest.raises(SchemaError, match=r"event 0: .* has no field amuont"):
        run(declaration, [order(NINE) | {"amuont": 1.0}])


def post(i: int) -> dict[str, object]:
    author = {"post_id": str(i), "network": "n", "author_id": f"a{i % 9}", "text": ""}
    return author | {"event_time": NINE + timedelta(seconds=i // 2), "hashtags": ["x", "y"][: i % 2 + 1]}


@pytest.mark.slow
def test_views_over_other_views_run_too() -> None:
    result = run(load_shipped("social"), [post(0), post(1)], topic="social.posts", until=NINE + timedelta(days=2))
    [hour] = result.tables["trending_hour"]
    assert (hour["top"], hour["top_counts"], hour["final"]) == (["x", "y"], [2.0, 1.0], True)
    assert [row["count"] for row in result.tables["hashtag_minute"]] == [2, 1]


@pytest.mark.parametrize(("topic", "message"), [(None, "several topics"), ("sales", "no table or topic sales")])
def test_a_declaration_of_several_topics_needs_the_name_of_one(topic: str | None, message: str) -> None:
    sql = "".join(f"CREATE TABLE {name} (t TIMESTAMPTZ NOT NULL) WITH (time = 't');" for name in ("orders", "refunds"))
    with pytest.raises(PipelineError, match=message):
        run(Declaration.from_sql(sql), [], topic=topic)


@pytest.mark.slow
def test_rows_are_correct_after_simulated_failures(declaration: Declaration) -> None:
    events = [order(NINE + timedelta(minutes=3 * i), i / 10, order_id=str(i % 70)) for i in range(80)]
    logs = [simulate(declaration, events, seed=seed, until="2026-03-04") for seed in range(1, 5)]
    assert any("fault: kill worker" in line for log in logs for line in log)
    assert logs[0] == simulate(declaration, events, seed=1, until="2026-03-04")


@pytest.mark.trial
def test_shipped_views_can_be_simulated() -> None:
    assert simulate(load_shipped("social"), map(post, range(60)), topic="social.posts", until=NINE + timedelta(days=2))


@pytest.mark.slow
def test_simulation_finds_functions_that_depend_on_the_batch(declaration: Declaration) -> None:
    share = Computed("share", "double", lambda events: events["amount"] / events["amount"].sum())
    wrong = replace(declaration, pipelines=(replace(STORE_HOUR, computed=(share,), value="share"),))
    with pytest.raises(PipelineError, match="differences from the expected results with seed=2"):
        simulate(wrong, [order(NINE, 1.0 + i) for i in range(20)], seed=2, until="2026-03-04")
