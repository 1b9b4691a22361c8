"""A pipeline that is invalid, or that a view cannot mean, is refused with the next step."""

from dataclasses import dataclass, replace
from datetime import timedelta

import pytest

import fluvial
from fluvial import (
    Aggregate,
    AlertRule,
    Calendar,
    Computed,
    Count,
    Declaration,
    Hopping,
    Increase,
    Latest,
    Mean,
    Pipeline,
    Quantile,
    Silence,
    Sum,
    Table,
    Threshold,
    TimeWeightedMean,
    Tumbling,
    ZScore,
)
from fluvial.errors import FluvialError
from fluvial.settings import settings_from
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from support.recorded_pipelines import HOUR, METERS, SCHEMAS, USES

DAY = Calendar("day", "Europe/Berlin")


@dataclass(frozen=True)
class Doubled(Sum):
    pass


class WithoutResult(Aggregate):
    def add(self, state, time, value):
        pass


def pipeline(**arguments):
    return Pipeline(**{"source": USES, "key": "meter", "window": Tumbling(HOUR), "table": "p"} | arguments)


def rule(condition, column="count", **arguments):
    return Declaration(pipeline(**arguments), alerts=AlertRule("r", "p", condition, column), schemas=SCHEMAS)


MISTAKES = {
    "every further event counts": lambda: pipeline(lateness_ms=0),
    "examples/recipes.md#billing": lambda: pipeline(late="drop"),
    "FROM increase(": lambda: Increase("total", max_rate=3),
    "median(x) and mad(x)": lambda: ZScore(learns="calm"),
    "lag(value) OVER": lambda: fluvial.OrderedAggregate,
    "fluvial.VIEW": lambda: fluvial.Rekey,
    "stores each event only once": lambda: pipeline(identity=()),
    "a key field is 'room', which its events lack": lambda: pipeline(key="room"),
    "a key field is amount, of the type DOUBLE": lambda: pipeline(key="amount"),
    'add explode="tags"': lambda: pipeline(key="tags"),
    "a field of aggregate total is site": lambda: pipeline(aggregates={"total": Sum("site")}),
    "two columns meter": lambda: pipeline(aggregates={"meter": Count()}),
    "two columns final": lambda: pipeline(aggregates={"final": Count()}),
    "two fields site": lambda: pipeline(computed=Computed("site", "long", lambda events: events["floor"])),
    "the aggregate mean has no field": lambda: pipeline(aggregates=("mean",)),
    "it reads 'price'": lambda: pipeline(where=lambda events: events["price"] > 0),
    "instead of and, or": lambda: pipeline(where=lambda events: events["floor"] > 0 and events["total"] > 0),
    "which is 0 or 1": lambda: pipeline(where=lambda events: events["is_peak"]),
    "the method add is missing": lambda: Doubled("total"),
    "the method result is missing": lambda: WithoutResult("total"),
    "only the newest one": lambda: pipeline(window=Latest(), aggregates={"median": Quantile("total", 0.5)}),
    "Latest() needs a key": lambda: pipeline(key=(), window=Latest()),
    "each key field once": lambda: pipeline(table=Table("p", "site")),
    "no Topic declares the events of orders": lambda: pipeline(source="orders"),
    "it reads its own rows": lambda: pipeline(source="fluvial.p"),
    "do not nest": lambda: pipeline(source=pipeline(window=Tumbling(24 * HOUR), table="days"), window=DAY),
    "overlap": lambda: pipeline(source=pipeline(window=Hopping(2 * HOUR, HOUR), table="hops"), window=DAY),
    "time-weighted means": lambda: pipeline(
        source=pipeline(aggregates={"held": TimeWeightedMean("amount")}, table="hours"),
        window=DAY,
        aggregates={"held": Mean("held")},
    ),
    "two pipelines are named p": lambda: pipeline(source=pipeline(key=("meter", "site"))),
    "declared with event_time": lambda: Declaration(
        (pipeline(), pipeline(source=replace(USES, event_time="number"), table="q")), schemas=SCHEMAS
    ),
    'name it with .on("…")': lambda: pipeline(join=METERS.on("room")),
    "no numeric column 'mean'": lambda: rule(Threshold(above=1), "mean"),
    "never final": lambda: rule(Threshold(above=1), window=Latest()),
    "unknown pipeline 'q'": lambda: Declaration(alerts=AlertRule("r", "q", Silence(timedelta(hours=1)))),
}


def plan(declare):
    declared = declare()
    return Catalog([declared if isinstance(declared, Declaration) else Declaration(declared, schemas=SCHEMAS)])


@pytest.mark.parametrize("text", MISTAKES)
def test_a_mistake_is_refused_with_the_next_step(text):
    with pytest.raises(FluvialError) as raised:
        plan(MISTAKES[text])
    assert raised.value.hint
    assert text in f"{raised.value.message}; {raised.value.hint}"


def test_a_key_that_may_interrupt_a_series_is_reported_unless_it_is_declared():
    def list_notices(increase):
        return plan(lambda: pipeline(key=("meter", "building"), join=METERS, aggregates={"used": increase})).notices

    assert [notice for notice in list_notices(Increase("total")) if "gets its readings by building" in notice]
    assert not [
        notice for notice in list_notices(Increase("total", series_fields="building")) if "readings by" in notice
    ]


def test_a_lookup_must_have_the_pseudonyms_of_the_field_that_it_is_joined_on():
    def load(pseudonyms):
        settings = settings_from({"worker.shipped": False, "gateway.pseudonyms": pseudonyms})
        return load_catalog(settings, [Declaration(pipeline(join=METERS), schemas=SCHEMAS)])

    with pytest.raises(FluvialError, match=r"joined on test\.uses:meter, which has pseudonyms"):
        load("test.uses:meter")
    assert "meters" in load("test.uses:meter, meters:meter").tables
