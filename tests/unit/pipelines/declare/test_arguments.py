"""A wrong argument of any declaration is an error that names it, and hints lead to right results."""

import copy
import dataclasses
import inspect
import pickle
import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import fluvial
from fluvial import (
    Aggregate,
    AlertRule,
    Calendar,
    Count,
    Declaration,
    Last,
    Latest,
    OrderedAggregate,
    Pipeline,
    Sum,
    Threshold,
    Tumbling,
)
from fluvial.errors import PipelineError, SchemaError
from fluvial.stream_apps.plan.graph import Catalog
from support.joins import HOUR, ORDERS, PAYMENTS, SCHEMAS
from support.sql import query

PIPELINE = {"source": ORDERS, "key": "store", "window": Tumbling(HOUR), "aggregates": {"n": Count()}, "table": "t"}
RULE = {"name": "many", "pipeline": "t", "condition": Threshold(above=1), "column": "n"}
FIELD = {"field": "amount"}
# The other classes only need a field.
VALID = {
    "AlertRule": RULE,
    "Calendar": {"unit": "year", "zone": "UTC"},
    "Computed": {"name": "one", "type": "long", "function": len},
    "Declaration": {},
    "External": {"topic": "orders"},
    "Hopping": {"size_ms": HOUR, "hop_ms": HOUR},
    "Join": {"left": ORDERS, "right": PAYMENTS, "on": {"order_id": "reference"}, "within": 1},
    "Latest": {},
    "Lookup": {"name": "stores", "key": "store", "fields": {"region": "string"}},
    "MaxBy": FIELD | {"by": "amount"},
    "MinBy": FIELD | {"by": "amount"},
    "Pipeline": PIPELINE,
    "Quantile": FIELD | {"q": 0.5},
    "RateOfChange": {"above": 1},
    "Rekey": {"source": ORDERS, "topic": "copies", "event": "Copy", "fields": ("store", "event_time"), "key": "store"},
    "Session": {"gap_ms": HOUR},
    "Silence": {"after_ms": HOUR},
    "Table": {"name": "t", "partition_key": "store"},
    "Threshold": {"above": 1},
    "Top": {"field": "store", "k": 3},
    "Topic": {"name": "orders", "event": "trade.Order", "key": "store"},
    "Tumbling": {"size_ms": HOUR},
    "ZScore": {},
}
CLASSES = [
    kind
    for kind in (getattr(fluvial, name) for name in fluvial.__all__)
    if dataclasses.is_dataclass(kind) and kind not in (Aggregate, OrderedAggregate)
]
ODD_VALUES = (None, "x", b"x", -1, 1.5, float("nan"), True, timedelta(hours=1), [[1]], ("x", 1), {"x": []}, {"x"}, str)


@dataclasses.dataclass(frozen=True)
class Own(Aggregate):
    limit: float = 0.0

    def add(self, state, time, value):
        pass

    def result(self, state):
        return self.limit


def pipeline(**arguments):
    return Pipeline(**PIPELINE | arguments)


def plan(declared):
    """Plan a declaration of which ``declared`` is a part."""
    match declared:
        case Declaration():
            return Catalog([declared])
        case Pipeline():
            return plan(Declaration(declared, schemas=SCHEMAS))
        case AlertRule():
            return plan(Declaration(pipeline(), alerts=declared, schemas=SCHEMAS))
        case Threshold() | fluvial.RateOfChange() | fluvial.ZScore() | fluvial.Silence():
            return plan(AlertRule(**RULE | {"condition": declared}))
        case Aggregate():
            arguments = {"aggregates": {"n": declared}}
        case fluvial.External():
            arguments = {"source": dataclasses.replace(ORDERS, source=declared)}
        case fluvial.Rekey():
            arguments = {"source": "copies", "upstream": declared}
        case _:
            places = {"Computed": "computed", "Join": "source", "Lookup": "join", "Table": "table", "Topic": "source"}
            arguments = {places.get(type(declared).__name__, "window"): declared}
    return plan(pipeline(**arguments))


@pytest.mark.parametrize("kind", [*CLASSES, Own])
def test_unknown_surplus_and_missing_arguments_are_named(kind):
    valid = VALID.get(kind.__name__, FIELD)
    with pytest.raises(PipelineError, match=f"{kind.__name__} has no argument colour"):
        kind(**valid, colour=1)
    with pytest.raises(PipelineError, match=f"{kind.__name__}: too many positional"):
        kind(*range(40))
    for name, parameter in inspect.signature(kind).parameters.items():
        if parameter.default is parameter.empty:
            with pytest.raises(PipelineError, match=f"missing .*'{name}'"):
                kind(**{other: value for other, value in valid.items() if other != name})


@pytest.mark.parametrize("kind", [*CLASSES, Own])
def test_the_type_of_every_argument_is_checked(kind):
    valid = VALID.get(kind.__name__, FIELD)
    declared = kind(**valid)
    assert pickle.loads(pickle.dumps(declared)) == copy.deepcopy(declared) == declared
    for name in (field.name for field in dataclasses.fields(kind) if field.init):
        with pytest.raises(PipelineError):
            kind(**valid | {name: object()})
        for value in ODD_VALUES:
            with suppress(PipelineError, SchemaError):
                plan(kind(**valid | {name: value}))


def own(*bases, **members):
    return type("Mine", (*bases, Own), members)("amount")


@pytest.mark.parametrize(
    ("declaring", "message"),
    [
        (lambda: AlertRule(**RULE, raise_after=timedelta(minutes=15)), "raise_after is .*numbers of rows.*in-order"),
        (lambda: AlertRule(**RULE, where=("store", "north")), "give pairs"),
        (lambda: AlertRule(**RULE | {"pipeline": pipeline()}), "pipeline is a Pipeline; give its name"),
        (lambda: Threshold(above="b"), "above is 'b'.*their difference"),
        (lambda: Tumbling(8 * HOUR, zone="Europe/Berlin"), "no argument zone.*local-shifts"),
        (lambda: Calendar("day", "Europe/Berlin", offset=6 * HOUR), "no argument offset.*local-shifts"),
        (lambda: Calendar("shift", "Europe/Berlin"), "ignores clock changes.*local-shifts"),
        (lambda: pipeline(window=None), "total over all time"),
        (lambda: pipeline(lateness=1), "did you mean lateness_ms"),
        (lambda: pipeline(early_ms="1s"), "early_ms: '1s' is not a duration"),
        (lambda: Count() / Count(), "give each a column"),
        (lambda: plan(Last("items")), 'explode="items"'),
        (lambda: own(state={"view": int}), "named view.*rename it"),
        (lambda: own(inputs=["field"]), "map arguments to types"),
        (lambda: own(OrderedAggregate, inputs={"field": str}), "Aggregate is no substitute"),
        (lambda: own(OrderedAggregate, merge=Own.add), "has no merge; remove it"),
    ],
)
def test_the_hint_names_a_way_to_the_right_result(declaring, message):
    with pytest.raises((PipelineError, SchemaError), match=message):
        declaring()


def test_a_type_error_in_the_code_of_a_user_is_not_hidden():
    with pytest.raises(TypeError, match="has no len"):
        own(__post_init__=lambda self: len(self.limit))


def test_a_sum_of_the_latest_event_gets_a_warning():
    [notice] = plan(pipeline(window=Latest(), aggregates={"total": Sum("amount"), "last": Last("amount")})).notices
    assert "only the newest event of a key counts in total." in notice


def test_the_documented_shifts_follow_a_clock_change():
    page = (Path(__file__).parents[4] / "docs" / "reference" / "pipelines.md").read_text(encoding="utf-8")
    statement = re.search(r"### Local shifts.*?```sql\n(.*?)```", page, re.DOTALL)[1]
    evening = datetime(2025, 10, 25, 20, tzinfo=UTC)
    hours = [{"window_start": evening + timedelta(hours=n), "count": 1} for n in range(17)]
    assert [(row["shift"].hour, row["readings"]) for row in query(statement, sensor_hour=hours)] == [(22, 9), (6, 8)]
