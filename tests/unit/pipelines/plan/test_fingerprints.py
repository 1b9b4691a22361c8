"""What a checkpoint knows of a declaration: its meaning, not its text."""

import hashlib
import importlib.util
import sys
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, time
from pathlib import Path
from types import ModuleType

import pytest

from fluvial import AlertRule, Declaration, Hopping, Pipeline, Table, Threshold, Tumbling
from fluvial.errors import PipelineError
from fluvial.pipelines.plan.fingerprints import digest_of, pipeline_fingerprint
from fluvial.pipelines.shipped import DECLARATION
from fluvial.pipelines.upgrade.digests import NamingFunctionDescriber
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.worker.stage import PartitionStage

Written = Callable[[str], ModuleType]


@pytest.fixture
def written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Written:
    """Return a function that imports a text as a module, a file of its own each time."""

    def load(text: str) -> ModuleType:
        path = tmp_path / f"declared{len(list(tmp_path.iterdir()))}.py"
        path.write_text(text)
        spec = importlib.util.spec_from_file_location("declared", path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, spec.name, module)
        spec.loader.exec_module(module)
        return module

    return load


def digest(where: object) -> str:
    return digest_of(where)


RELEASED = {
    "sensor_minute": "f134514dc32edac7",
    "alert:hot": "ddd14f4a9a8bc9a3",
    "sensor_hour": "a3b860d457e3ee92",
    "site_day": "d4a8754548730a63",
    "network_minute": "b24b6d826b295e24",
    "hashtag_minute": "f08e9a6c01499a08",
    "trending_hour": "03e8b7fa95a3e1a6",
    "rekey:fluvial.posts-by-network": "be50fd14c6e895ba",
    "rekey:fluvial.posts-by-hashtag": "656c77252a503acb",
    "author_sessions": "c745c77a57cd8836",
}


def test_checkpoints_of_released_versions_match_the_shipped_declarations() -> None:
    rule = AlertRule("hot", "sensor_minute", Threshold(above=30.0), "mean", since=datetime(2026, 1, 1, tzinfo=UTC))
    stages = [
        PartitionStage(plan, 0, None, limit=None, max_ahead_ms=0, upstream_partitions=4 if plan.upstream else 0)
        for plan in Catalog([DECLARATION, Declaration(alerts=rule)]).plans().values()
    ]
    operators = {o.name: o for stage in stages for branch in stage.branches for o in branch.operators}
    assert [name for name, stored in RELEASED.items() if not operators[name].fingerprint.matches(stored)] == []


OPENING = time(8)


def test_checkpoints_of_released_versions_match_a_pipeline_with_a_function() -> None:
    declared = Pipeline(
        "iot.readings",
        "fluvial.iot.SensorReading",
        ["sensor_id"],
        Hopping(60_000, 30_000),
        ("count",),
        Table("own", ("sensor_id",)),
        where=lambda events: events["event_time"] > OPENING.hour,
    )
    assert pipeline_fingerprint(Catalog([Declaration(declared)]).engine.pipelines[0], 0).matches("3ead4584e4a11398")


def test_defaults_and_tables_are_not_part_of_a_fingerprint() -> None:
    short = Pipeline("iot.readings", key="sensor_id", window=Tumbling(60_000), table="a")
    spelled_out = replace(
        short, lateness_ms=60_000, time="key", top_k=20, table=Table("b", "sensor_id", retention_days=7)
    )
    assert digest_of(short) == digest_of(spelled_out) == "0c90440e90abb6dd"
    assert digest_of(short) != digest_of(replace(short, lateness_ms=1))


IMPORTS = "import dataclasses, datetime, decimal, enum, fractions, functools, pathlib, types, zoneinfo\n"


@pytest.mark.parametrize(
    "constant",
    [
        "LIMIT = datetime.datetime(2026, 1, 1)",
        "LIMIT = datetime.date(2026, 1, 1)",
        "LIMIT = datetime.timedelta(hours=1)",
        "LIMIT = decimal.Decimal('1.5')",
        "LIMIT = fractions.Fraction(1, 3)",
        "LIMIT = zoneinfo.ZoneInfo('Etc/GMT+1')",
        "LIMIT = range(1)",
        "LIMIT = types.SimpleNamespace(high=1)",
        "LIMIT = functools.partial(max, 1)",
        "@dataclasses.dataclass(frozen=True, slots=True)\nclass Range:\n    high: int\nLIMIT = Range(1)",
        "class Range:\n    def __init__(self, high):\n        self.high, self.me = high, self\nLIMIT = Range(1)",
        "class LIMIT:\n    HIGH = 1",
        "class LIMIT:\n    @staticmethod\n    def high():\n        return 1",
        "class LIMIT(enum.Enum):\n    HIGH = 1",
        "@functools.cache\ndef LIMIT():\n    return 1",
    ],
)
def test_constants_of_any_kind_count(written: Written, constant: str) -> None:
    text = f"{IMPORTS}{constant}\nwhere = lambda events: events['a'] < LIMIT\n"
    assert digest(written(text).where) == digest(written(text).where)
    assert digest(written(text).where) != digest(written(text.replace("1", "2")).where)


PLAIN = """
WARM = 20

def warm(events):
    return events["value"] > WARM
"""
SAME = '''
import os  # another one

WARM = 20


def very_warm(events: "Events") -> bool:
    """Keep what is warm."""

    # Not what is cold.
    return (
        events["value"]
        > WARM
    )
'''


def test_layout_comments_and_annotations_do_not_count(written: Written) -> None:
    assert digest(written(PLAIN).warm) == digest(written(SAME).very_warm)


@pytest.mark.parametrize(
    ("old", "new"), [("> WARM", ">= WARM"), ("= 20", "= 21"), ('"value"', '"other"'), ("(events)", "(events, low=3)")]
)
def test_what_a_function_does_counts_with_the_values_that_it_uses(written: Written, old: str, new: str) -> None:
    assert digest(written(PLAIN).warm) != digest(written(PLAIN.replace(old, new)).warm)


VERSIONS = """
def where(events):
    match len(events):
        case 1 | 2 if events:
            names = [f"{n!r:>{3}}" for n in events["name"]]
        case _:
            names = (*events["name"], ...)
    return names[1:2, None]
"""


def test_all_versions_of_python_find_the_same(written: Written) -> None:
    where = written(VERSIONS).where
    released = NamingFunctionDescriber().describe(where), []
    assert hashlib.sha256(ascii(released).encode()).hexdigest()[:16] == "c3731a23bb8ab04b"
    assert digest(where) == "1a38c40f1c85d3d2"


def test_functions_of_the_same_module_count(written: Written) -> None:
    text = "def low(x):\n    return x < 3\n\nwhere = lambda events: low(events['a'])\n"
    assert digest(written(text).where) == digest(written(text + "\n# end\n").where)
    assert digest(written(text).where) != digest(written(text.replace("3", "4")).where)


def test_lambdas_of_one_line_are_distinguished(written: Written) -> None:
    one = written("some = [lambda e: e['a'] == 1, lambda e: e['a'] == 2, lambda e: (lambda x: x)(e['a'])]\n")
    apart = written("a = lambda e: e['a'] == 1\nb = lambda e: e['a'] == 2\nc = lambda e: (lambda x: x)(e['a'])\n")
    assert [digest(f) for f in one.some] == [digest(f) for f in (apart.a, apart.b, apart.c)]
    assert len({digest(f) for f in one.some}) == 3


def test_values_of_enclosing_functions_count(written: Written) -> None:
    made = written("def above(limit):\n    return lambda e: e['a'] > limit\n")
    assert digest(made.above(1)) == digest(made.above(1))
    assert digest(made.above(1)) != digest(made.above(2))


def test_a_function_without_source_is_refused() -> None:
    names: dict[str, object] = {}
    exec("where = lambda e: e['a'] == 1", names)
    with pytest.raises(PipelineError, match="define functions in a file"):
        digest(names["where"])
    with pytest.raises(PipelineError, match="not a function with a source"):
        digest(len)


def test_edited_constructor_of_a_used_class_is_a_change(written: Written) -> None:
    text = "class Limit:\n  def __init__(self): self.least = {}\nwhere = lambda events: events['value'] > Limit().least"
    pipelines = [replace(DECLARATION.pipelines[0], where=written(text.format(least)).where) for least in (1, 2)]
    before, after = (pipeline_fingerprint(pipeline, 0) for pipeline in pipelines)
    assert not after.matches(before.digest)
    assert before.matches(digest_of((pipelines[0], 0)))  # as 0.4 has stored it
