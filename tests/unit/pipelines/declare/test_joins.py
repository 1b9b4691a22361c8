"""Joins are checked when they are declared or planned, and get their topics."""

from dataclasses import replace
from datetime import timedelta

import pytest

from fluvial import Count, Declaration, Join, Latest, Rekey, Sum
from fluvial.deployment.changes.reach import Cut
from fluvial.errors import FluvialError
from fluvial.operations.erase.topics import searched_topics
from fluvial.pipelines.plan.descriptions import declaration_digest
from fluvial.pipelines.rebuild.horizons import horizon_of
from fluvial.pipelines.rebuild.steps import plan_steps
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.plan.graph import Catalog
from support.joins import HOUR, ORDERS, PAID, PAYMENTS, SCHEMAS, STORE_DAY, STORE_HOUR, declare, over_join, record


def plan(pipeline, schemas=SCHEMAS):
    return Catalog([Declaration(pipeline, schemas=schemas)])


def with_field(schema, name):
    return schema | {"fields": [*schema["fields"], {"name": name, "type": "string", "default": ""}]}


@pytest.mark.parametrize(
    ("declaring", "message"),
    [
        (lambda: Join("trade.orders", PAYMENTS, "order_id", 1), "left is a str, not a Topic"),
        (lambda: Join(ORDERS, STORE_HOUR, "store", 1), "right is a Pipeline, not a Topic"),
        (lambda: Join(ORDERS, ORDERS, "order_id", 1), "each event would match itself"),
        (lambda: Join(ORDERS, PAYMENTS, (), 1), "on is empty"),
        (lambda: Join(ORDERS, PAYMENTS, {"order_id": 1}, 1), "on is"),
        (lambda: Join(ORDERS, PAYMENTS, None, 1), "on is None"),
        (lambda: Join(ORDERS, PAYMENTS, "order_id", timedelta(minutes=-1)), "before into the past"),
        (lambda: replace(PAID, before=-1), "before is -1 ms"),
        (lambda: Join(ORDERS, PAYMENTS, "order_id", "15 min"), "not a duration"),
        (lambda: over_join("t", window=Latest()), "Latest.* cannot read a Join"),
        (lambda: Rekey(PAID, "copies", "trade.Copy", "store", "store"), "use a Topic, its name, or another Pipeline"),
        (lambda: plan(over_join("t", time="key")), 'time="key" is not possible'),
        (lambda: plan(over_join("t", source=replace(PAID, on="order_id"))), "no field order_id in .*Payment"),
        (lambda: plan(over_join("t", source=replace(PAID, on={"number": "reference"}))), "cannot compare number"),
        (lambda: plan(over_join("t", aggregates={"n": Sum("paid")})), "no field 'paid'.*right_paid"),
        (lambda: plan(over_join("t"), [with_field(SCHEMAS[0], "matched"), SCHEMAS[1]]), "which the join adds itself"),
    ],
)
def test_a_mistake_is_named(declaring, message):
    with pytest.raises(FluvialError, match=f"(?s){message}"):
        declaring()


def test_both_sides_are_copied_to_a_topic_of_the_pipeline():
    catalog = Catalog([declare(STORE_DAY)], KafkaSettings(topic_prefix="x."))
    plans, both = catalog.plans(), "x.fluvial.store_hour.join"
    assert plans["x.trade.orders"].rekeyed_topics == plans["x.trade.payments"].rekeyed_topics == (both,)
    assert plans[both].upstream_partitions({"x.trade.orders": 2, "x.trade.payments": 5}) == 7
    assert {both, f"{both}.late", f"{both}.dead-letter"} <= {topic.name for topic in catalog.topics}
    assert plan_steps(catalog.engine.pipelines)["store_hour"].input_topics == ("x.trade.orders", "x.trade.payments")


def test_without_functions_only_the_fields_that_are_read_are_copied():
    catalog = plan(over_join("t", aggregates={"paid": Sum("right_paid")}))
    names = [field["name"] for field in catalog.schema_of("fluvial.t.join")["fields"]]
    assert [name for name in names if "upstream" not in name] == [
        "order_id",
        "event_time",
        "number",
        "store",
        "right_paid",
    ]


def test_the_state_survives_a_new_field_but_not_another_join():
    def digest(join=PAID, schemas=SCHEMAS, **arguments):
        aggregates = {"n": Count(where=STORE_HOUR.aggregates["unpaid"].where)}
        return declaration_digest(
            plan(over_join("t", source=join, aggregates=aggregates, **arguments), schemas).engine.pipelines[0]
        )

    assert digest(schemas=[with_field(schema, "note") for schema in SCHEMAS]) == digest()
    others = [
        replace(PAID, within=1),
        replace(PAID, before=1),
        replace(PAID, on={"store": "method"}),
        replace(PAID, right=replace(PAYMENTS, identity=())),
    ]
    assert len({digest(), digest(lateness_ms=1), *map(digest, others)}) == 6


def test_an_erasure_also_searches_the_copies_of_a_right_field():
    catalog = plan(over_join("t", key="right_method"))
    searched = {topic.name for topic in searched_topics(catalog, "method")}
    assert {"trade.payments", "fluvial.t.join", "fluvial.t.join.late", "fluvial.t.repartition"} <= searched


def test_fields_that_no_pipeline_can_read_are_left_out():
    nested = record("Address", city="string")
    order = SCHEMAS[0] | {"fields": [*SCHEMAS[0]["fields"], {"name": "address", "type": nested}]}
    assert "address" not in str(plan(STORE_HOUR, [order, SCHEMAS[1]]).schema_of("fluvial.store_hour.join"))


def test_a_rebuild_keeps_the_rows_whose_earlier_matches_were_deleted():
    [pipeline] = plan(over_join("t", source=replace(PAID, before=2 * HOUR))).engine.pipelines
    assert horizon_of(pipeline, Cut(0, 0, 0)).complete_from == 3 * HOUR
