"""A program may import the declaration that its settings name too."""

import runpy
from dataclasses import replace

import pytest

from fluvial import Fluvial
from fluvial.errors import PipelineError

MODULE = """
from fluvial import AlertRule, Declaration, Pipeline, Threshold, Tumbling

WARM = Pipeline("iot.readings", key="sensor_id", window=Tumbling(60_000), where=lambda e: e["value"] > 8, table="warm")
DECLARATION = Declaration(WARM, alerts=AlertRule("warm", "warm", Threshold(above=0), "count"))
"""


@pytest.fixture
def module(tmp_path):
    path = tmp_path / "fridges.py"
    path.write_text(MODULE)
    return str(path)


def test_the_same_declaration_counts_once(module):
    catalog = Fluvial(runpy.run_path(module)["DECLARATION"], {"worker.declarations": module}).catalog
    assert sorted(view.name for view in catalog.views) == ["alert_warm", "warm"]


def test_a_different_one_is_refused_with_both_places(module):
    names = runpy.run_path(module)
    changed = replace(names["DECLARATION"], pipelines=replace(names["WARM"], where=None))
    with pytest.raises(PipelineError, match=r"one in the given declaration, and one in .*fridges\.py"):
        Fluvial(changed, {"worker.declarations": module})
