"""What follows from a declared aggregate, and the messages for wrong ones."""

import importlib.util
import subprocess
import sys
import textwrap
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fluvial import (
    AlertRule,
    Count,
    Declaration,
    Distinct,
    First,
    Increase,
    Last,
    Max,
    MaxBy,
    Mean,
    Pipeline,
    Quantile,
    Session,
    Sum,
    Threshold,
    TimeWeightedMean,
    Top,
    Tumbling,
    testing,
)
from fluvial.errors import FluvialError, PipelineError
from fluvial.pipelines.plan.fingerprints import pipeline_fingerprint
from fluvial.pipelines.plan.result_table import table_spec
from fluvial.stream_apps.plan.graph import Catalog
from support.aggregates import MEASURES, LeastExcess, measures, write_schema


def pipeline_of(aggregates: Any, **more: Any) -> Pipeline:
    options = {"source": MEASURES, "key": "station", "window": Tumbling(1_000), "table": "tested"} | more
    return Pipeline(aggregates=aggregates, **options)


def catalog_of(folder: Path, *pipelines: Pipeline, alerts: Any = ()) -> Catalog:
    return Catalog([Declaration(pipelines, write_schema(folder), alerts)])


def test_columns_have_the_types_of_their_results(tmp_path: Path) -> None:
    aggregates = {
        "n": Count("sky"),
        "mean": Mean("humidity"),
        "sky": Last("sky"),
        "humidity": First("humidity"),
        "warmest_at": MaxBy("event_time", by="temperature"),
        "kinds": Distinct("sky"),
        "usual": Top("sky", 3),
    }
    catalog = catalog_of(tmp_path, pipeline_of(aggregates))
    [pipeline] = catalog.engine.pipelines
    columns = table_spec(pipeline, catalog.schema_of(pipeline.result_topic)).columns
    assert list(columns.items())[3:11] == [
        ("n", "bigint"),
        ("mean", "double"),
        ("sky", "text"),
        ("humidity", "bigint"),
        ("warmest_at", "timestamp"),
        ("kinds", "bigint"),
        ("usual", "frozen<list<text>>"),
        ("usual_values", "frozen<list<double>>"),
    ]


@pytest.mark.parametrize(
    ("aggregates", "message"),
    [
        (dict, "has no aggregate"),
        (lambda: {"a": "mean"}, "aggregate a is 'mean'"),
        (lambda: {"a": Mean}, "aggregate a is"),
        (lambda: (Mean("humidity"),), "give each aggregate a name"),
        (lambda: {"a b": Count()}, "'a b' is no name for a column"),
        (lambda: {"a__state": Count()}, "is no name for a column"),
        (lambda: {"final": Count()}, "two columns final"),
        (lambda: {"a": Top("sky", 1), "a_values": Count()}, "two columns a_values"),
        (lambda: {"a": Sum("wind")}, "aggregate a: Sum: there is no field 'wind'"),
        (lambda: {"a": Sum("sky")}, "field sky is not a number"),
        (lambda: {"a": MaxBy("sky", by="sky")}, "field sky is not a number"),
        (lambda: {"a": Sum(None)}, "must be the name of a field"),
        (lambda: {"a": Sum("total", where="total > 0")}, "must be a function"),
        (lambda: {"a": Quantile("total", 95)}, "from 0 to 1"),
        (lambda: {"a": Top("humidity", 3)}, "field humidity is not a string"),
        (lambda: {"a": Top("sky", 0)}, "k is 0"),
        (lambda: {"a": Top("sky", 3, by="total")}, "must be an aggregate"),
        (lambda: {"a": Top("sky", 3, by=Last("region"))}, "the result of Last is a string"),
        (lambda: {"a": Top("sky", 3, by=Increase("total"))}, "cannot be ranked by Increase"),
        (lambda: {"a": Increase("total", reset_below=90)}, "a fraction from 0 to 1"),
        (lambda: {"a": Increase("total", max_rate=0)}, "max_rate is 0"),
        (lambda: {"a": TimeWeightedMean("total", hold=0)}, "hold is 0"),
    ],
)
def test_wrong_aggregates_are_rejected(aggregates: Any, message: str, tmp_path: Path) -> None:
    with pytest.raises(FluvialError, match=message):
        catalog_of(tmp_path, pipeline_of(aggregates()))


def test_named_aggregates_do_not_use_the_fields_of_the_short_form() -> None:
    with pytest.raises(PipelineError, match="remove value"):
        pipeline_of({"a": Count()}, value="total")


def test_sessions_cannot_merge_the_states_of_rows(tmp_path: Path) -> None:
    rollup = pipeline_of(
        {"a": Mean("a")}, source=pipeline_of({"a": Mean("total")}), window=Session(5_000), table="rollup"
    )
    with pytest.raises(PipelineError, match="session"):
        catalog_of(tmp_path, rollup)


def test_adding_a_rollup_changes_nothing_of_its_source(tmp_path: Path) -> None:
    source = pipeline_of({"a": Mean("total")})
    rollup = pipeline_of({"a": Mean("a")}, source=source, window=Tumbling(5_000), table="rollup")
    alone, both = catalog_of(tmp_path, source), catalog_of(tmp_path, source, rollup)
    assert alone.engine.pipelines[0] == both.engine.pipelines[0]
    assert alone.schema_of(source.result_topic) == both.schema_of(source.result_topic)
    fingerprints = [pipeline_fingerprint(c.engine.pipelines[0], 0, c.engine.rekeys).digest for c in (alone, both)]
    assert fingerprints[0] == fingerprints[1]


def test_filters_read_any_field_although_the_events_are_repartitioned(tmp_path: Path) -> None:
    pipeline = pipeline_of(
        {"foggy": Count(where=lambda events: events["sky"] == "fog")}, key=(), window=Tumbling(10**6)
    )
    events = measures(1, 200, step_ms=10)
    [row] = testing.run(pipeline, events, schema_dir=write_schema(tmp_path)).rows
    assert row["foggy"] == len({event["sequence"] for event in events if event["sky"] == "fog"})


def test_an_event_with_nan_is_a_dead_letter_and_one_with_null_is_not(tmp_path: Path) -> None:
    events = [
        event | {"total": total} for event, total in zip(measures(1, 2, step_ms=1), (None, float("nan")), strict=False)
    ]
    result = testing.run(pipeline_of({"sum": Sum("total")}), events, schema_dir=write_schema(tmp_path))
    assert [row["sum"] for row in result.rows] == [None]
    assert [letter.error_type for letter in result.dead_letters] == ["NotFinite"]


def test_alert_rules_accept_optional_numbers_but_no_texts(tmp_path: Path) -> None:
    pipeline = pipeline_of({"high": Max("total"), "sky": Last("sky")})
    rule = AlertRule("high", "tested", Threshold(above=1), column="high")
    assert catalog_of(tmp_path, pipeline, alerts=rule).engine.alerts == (rule,)
    with pytest.raises(PipelineError, match="no numeric column 'sky'"):
        catalog_of(tmp_path, pipeline, alerts=replace(rule, column="sky"))


def test_declaring_aggregates_does_not_load_the_compiler() -> None:
    code = "import sys; from fluvial import *; Top('a', 3, by=Quantile('b', 0.5)); print('numba' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).strip() == "False"


# --- classes of users

OWN = """
from dataclasses import dataclass
from fluvial import Aggregate

FACTOR = 2

def scaled(value):
    return FACTOR * value

class Own(Aggregate):
    state = {"total": float}

    def add(self, state, time, value):
        state.total += scaled(value)

    def result(self, state):
        return state.total
"""


def own_pipeline(folder: Path, old: str = "", new: str = "") -> Pipeline:
    """Return a pipeline with the class of `OWN`, in which a text is replaced."""
    path = folder / f"own_{len(list(folder.glob('*.py')))}.py"
    assert old in OWN
    path.write_text(OWN.replace(old, new))
    spec = importlib.util.spec_from_file_location("own", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return pipeline_of({"own": module.Own("humidity")}, window=Tumbling(10**6))


def result_of(pipeline: Pipeline, folder: Path) -> Any:
    events = [measures(1, 1, step_ms=1)[0] | {"humidity": 10}]
    return testing.run(pipeline, events, schema_dir=write_schema(folder)).rows[0]["own"]


def test_fingerprint_follows_the_code_and_the_arguments(tmp_path: Path) -> None:
    def digest(*replacement: str) -> str:
        return pipeline_fingerprint(own_pipeline(tmp_path, *replacement), 0).digest

    assert digest() == digest("    def result", "    # A comment.\n    def result")
    changes = [("FACTOR = 2", "FACTOR = 3"), ("FACTOR *", "FACTOR +"), ("return state.total", "return -state.total")]
    changes.append(('"total": float', '"total": int'))
    assert len({digest(), *(digest(*change) for change in changes)}) == 5
    others = [LeastExcess("total", 1), LeastExcess("total", 2), Sum("total"), Max("total")]
    others += [Sum("total", where=lambda events: events["total"] > 0)]
    others += [Sum("total", where=lambda events: events["total"] > 1)]
    assert len({pipeline_fingerprint(pipeline_of({"a": other}), 0).digest for other in others}) == 6


@pytest.mark.slow
def test_changed_constant_is_not_taken_from_the_cache(tmp_path: Path) -> None:
    assert result_of(own_pipeline(tmp_path), tmp_path) == 20
    assert result_of(own_pipeline(tmp_path, "FACTOR = 2", "FACTOR = 3"), tmp_path) == 30


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("state.total +=", "state.totl +=", r"own_0.py:14: Unknown attribute 'totl'"),
        ("FACTOR * value", "open('factor').read() * value", r"own_0.py:8: .*open"),
        ("return state.total", "return str(state.total)", r"own_0.py:1[67]: "),
        ("state.total += scaled(value)", "import math", r"own_0.py:1[34]: "),
    ],
)
def test_code_that_cannot_be_compiled_is_located(old: str, new: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(PipelineError, match=rf"pipeline tested: aggregate own \(Own\) cannot be compiled: .*{message}"):
        result_of(own_pipeline(tmp_path, old, new), tmp_path)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("state, time, value", "state, value", r"define add\(self, state, time, field\)"),
        ("def result", "def finish", "the method result is missing"),
        ('"total": float', '"total": list', "state field 'total' needs"),
        ('"total": float', '"count": int', "kept automatically"),
        ("    state =", "    limit: float = 1\n    state =", "decorate the class with @dataclass"),
    ],
)
def test_incomplete_classes_are_rejected(old: str, new: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(PipelineError, match=message):
        own_pipeline(tmp_path, old, new)


@pytest.mark.extended
def test_new_combination_needs_no_compilation_and_new_code_says_that_it_does(tmp_path: Path) -> None:
    code = f"""
        from pathlib import Path
        from fluvial import *
        from fluvial import testing
        from fluvial.pipelines.tasks.warm_up import compile_built_in_aggregates
        from numba.core.event import install_recorder

        def run(aggregates):
            event = dict(sensor_id="s", metric="m", site="", event_time=0, value=1.0, unit=None, sequence=1)
            pipeline = Pipeline("iot.readings", key="sensor_id", window=Tumbling(1000), aggregates=aggregates, table="t")
            testing.run(pipeline, [event])

        class New(Aggregate):
            def add(self, state, time, value): pass
            def result(self, state): return {hash(tmp_path)}

        run(dict(n=Count(), a=Top("site", 1)))
        compile_built_in_aggregates()
        with install_recorder("numba:compile") as compilations:
            run(dict(
                a=Quantile("sequence", 1), b=Last("unit"), c=MinBy("value", by="sequence"), d=Increase("value", max_rate=7),
                e=TimeWeightedMean("sequence", hold=5), f=Distinct("sequence"), g=Top("site", 9, by=StdDev("value")),
                h=Count("unit"),
            ))
        print(len(compilations.buffer), flush=True)
        run(dict(a=New("value")))
    """
    (tmp_path / "script.py").write_text(textwrap.dedent(code))
    output = subprocess.check_output([sys.executable, tmp_path / "script.py"], stderr=subprocess.STDOUT, text=True)
    compilations, notice = output.splitlines()[-2:]
    assert compilations == "0"
    assert "compiling" in notice
