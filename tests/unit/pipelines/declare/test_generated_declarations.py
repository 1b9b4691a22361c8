"""Generated declarations, also invalid ones: each is rejected with a message or equals SQL, whatever else is declared."""

import random
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial import Computed, Hopping, Pipeline, Session, Table, Tumbling
from fluvial.errors import PipelineError, SchemaError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing import run
from support.meters import DISTINCT_READINGS, END, MINUTE, READINGS, as_table, declaration, readings
from support.pipeline_sql import table_sql
from support.sql import differences, query

WINDOWS = (
    *(Tumbling(minutes * MINUTE) for minutes in (1, 7, 30, 60, 1440)),
    Hopping(60 * MINUTE, 20 * MINUTE),
    Session(17 * MINUTE),
)
FILTERS = {
    "medium = 'gas'": lambda events: events["medium"] == "gas",
    "amount > 15": lambda events: events["amount"] > 15,
    "site IS NULL": lambda events: events.is_null("site"),
}
BUILDING = Computed("building", "string", lambda events: np.where(events["meter"] < "m3", "north", "south"))
MISTAKES = (
    {"key": "unknown"},
    {"key": "amount"},
    {"key": "tags"},
    {"time": "key"},
    {"time": "Partition"},
    {"value": "site"},
    {"value": None},
    {"idle_timeout_ms": 1},
    {"early_ms": 1000},
    {"event_time": "sequence"},
    {"explode": "meter"},
    {"table": Table("partial", ())},
)


@dataclass(frozen=True)
class Generated:
    """A pipeline, and the statement that computes its table."""

    pipeline: Pipeline
    sql: str


def generate(rng: random.Random, name: str, earlier: list[Generated]) -> Generated:
    options = {"window": rng.choice(WINDOWS), "table": name, "aggregates": ("count", "sum", "mean", "min", "stddev")}
    if earlier and rng.random() < 0.4:
        source = rng.choice(earlier)
        fields, select, time = source.pipeline.key, source.sql, "window_start"
        options |= {"source": source.pipeline, "value": "count"}
    else:
        fields, time = ("meter", "site", "floor", "medium", "building"), '"at"'
        select = f"SELECT *, if(meter < 'm3', 'north', 'south') AS building FROM ({DISTINCT_READINGS})"
        options |= {"source": READINGS, "value": rng.choice(["amount", "sequence"]), "computed": BUILDING}
        if rng.random() < 0.3:
            fields, select = (*fields, "tags"), f"SELECT * REPLACE (unnest(tags) AS tags) FROM ({select})"
            options["explode"] = "tags"
        if rng.random() < 0.4:
            condition = rng.choice(list(FILTERS))
            select, options["where"] = f"SELECT * FROM ({select}) WHERE {condition}", FILTERS[condition]
    options["key"] = tuple(rng.sample(fields, rng.randint(0, min(3, len(fields)))))
    if rng.random() < 0.3:
        options |= rng.choice(MISTAKES)
    pipeline = Pipeline(**options)
    return Generated(pipeline, table_sql(pipeline, select, time))


@pytest.mark.extended
@given(st.integers(0, 2**32))
def test_each_is_rejected_or_equals_sql_and_changes_nothing_for_the_others(seed):
    rng, accepted = random.Random(seed), []
    for number in range(4):
        try:
            candidate = generate(rng, f"table_{number}", accepted)
            Catalog([declaration(*(g.pipeline for g in accepted), candidate.pipeline)])
        except (PipelineError, SchemaError) as error:
            assert error.hint  # noqa: PT017
        else:
            accepted.append(candidate)
    if not accepted:
        return
    events = readings(seed, meters=rng.choice([1, 7]))
    if rng.random() < 0.5:
        events.sort(key=lambda event: event["meter"])  # like an export of one device after the other
    tables = run(declaration(*(g.pipeline for g in accepted)), events, until=END).tables
    for generated in accepted:
        rows = tables[generated.pipeline.name]
        assert differences(generated.pipeline.key, rows, query(generated.sql, readings=as_table(events))) == []
        assert all(row["final"] for row in rows)
    if len(accepted) > 1:
        without_last = run(declaration(*(g.pipeline for g in accepted[:-1])), events, until=END).tables
        assert without_last.items() <= tables.items()
