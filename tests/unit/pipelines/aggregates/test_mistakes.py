"""Declarations that look right, but would give plausible wrong numbers or fail only in a worker."""

import textwrap
from dataclasses import replace
from pathlib import Path

import pytest

from fluvial import Aggregate, Count, Increase, Max, Mean, Pipeline, Sum, TimeWeightedMean, Tumbling, testing
from fluvial.errors import PipelineError
from fluvial.stream_apps.plan.graph import Catalog
from support.commands import Commands
from support.meters import END, MINUTE, READINGS, SCHEMAS, declaration, readings

HOUR = Tumbling(60 * MINUTE)
DAY = Tumbling(24 * 60 * MINUTE)


class PerOtherEvent(Aggregate):
    """Divides by zero in a window with one event."""

    def add(self, state, time, value):
        pass

    def result(self, state):
        return 1.0 / (state.count - 1)


def test_division_by_zero_is_null_and_keeps_the_row_in_rollups() -> None:
    aggregates = {"events": Count(), "share": PerOtherEvent("amount")}
    hours = Pipeline(READINGS, key="meter", window=HOUR, aggregates=aggregates, table="hours")
    days = Pipeline(
        hours, key="meter", window=DAY, aggregates={"events": Sum("events"), "share": Max("share")}, table="days"
    )

    result = testing.run(declaration(hours, days), [readings()[0] | {"amount": 1.0}], until=END)

    assert [(row["events"], row["share"]) for name in ("hours", "days") for row in result.tables[name]] == [
        (1, None)
    ] * 2
    assert result.dead_letters == []


def test_time_weighted_means_may_be_averaged_across_keys_but_not_over_time() -> None:
    hours = Pipeline(READINGS, key="meter", window=HOUR, aggregates={"held": TimeWeightedMean("amount")}, table="hours")
    fleet = Pipeline(hours, key=(), window=HOUR, aggregates={"held": Mean("held")}, table="fleet")
    assert len(Catalog([declaration(hours, fleet)]).engine.pipelines) == 2
    with pytest.raises(PipelineError, match="mean of the time-weighted means of hours"):
        Catalog([declaration(hours, replace(fleet, window=DAY, idle_timeout_ms=3 * DAY.size_ms))])


@pytest.mark.parametrize(("key", "notices"), [("site", 1), (("site", "meter"), 0)])
def test_increase_over_a_key_that_may_have_several_meters_gets_a_warning(key, notices: int) -> None:
    used = Pipeline(READINGS, key=key, window=HOUR, aggregates={"used": Increase("amount")}, table="used")
    assert sum("the key lacks meter" in notice for notice in Catalog([declaration(used)]).notices) == notices


@pytest.mark.parametrize(
    ("key", "aggregate", "message"),
    [
        ("meter", 'Count(where=lambda e: e["amuont"] > 1)', "no field 'amuont', only meter, site,"),
        ("site", 'Count(where=lambda e: e["amount"] > 1 and e["floor"] > 1)', "(a) & (b)"),
        ("meter", 'Count(where=lambda e: e["floor"])', "== 1"),
        ("meter", "Count", "call it: Count("),
    ],
)
def test_explain_finds_mistakes_in_functions(tmp_path: Path, key: str, aggregate: str, message: str) -> None:
    source = f"""
        from pathlib import Path
        from fluvial import Count, Declaration, Pipeline, Topic, Tumbling

        READINGS = Topic("meter.readings", event="meters.Reading", key="meter", event_time="at")
        HOURS = Pipeline(READINGS, key={key!r}, window=Tumbling(60_000), aggregates={{"n": {aggregate}}}, table="hours")
        DECLARATION = Declaration(HOURS, schema_dir=Path({str(SCHEMAS)!r}))
    """
    (tmp_path / "mistake.py").write_text(textwrap.dedent(source))

    outcome = Commands({"FLUVIAL_WORKER__DECLARATIONS": "mistake.py"}, tmp_path).run("explain", code=1)

    assert message in " ".join(outcome.err.split())
