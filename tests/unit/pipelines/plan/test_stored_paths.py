"""Moving a module of fluvial changes no fingerprint. The digests here were computed by version 0.3."""

from dataclasses import dataclass

import pytest

import fluvial
from fluvial import Increase, Pipeline, Sum, Tumbling
from fluvial.pipelines.plan.fingerprints import digest_of
from support.joins import HOUR, ORDERS

RELEASED_NAMES = """
Aggregate AlertRule AsyncClient Calendar Client Computed Count Declaration Distinct Events External FieldValue First
Hopping Increase Join Last Latest Lookup Max MaxBy Mean Min MinBy OrderedAggregate Pipeline Quantile RateOfChange
Rekey Session Silence StdDev Sum Surprise Table Threshold TimeWeightedMean Top Topic Tumbling ZScore
"""
RELEASED_CLASSES = [getattr(fluvial, name) for name in RELEASED_NAMES.split()]
SALES = Pipeline(ORDERS, key="store", window=Tumbling(HOUR), aggregates={"total": Sum("amount")}, table="sales")


@pytest.fixture(params=["in place", "moved"], autouse=True)
def layout(request, monkeypatch):
    if request.param == "moved":
        classes = {base for kind in (*RELEASED_CLASSES, type(SALES.table)) for base in kind.__mro__}
        for kind in classes:
            if kind.__module__.startswith("fluvial."):
                monkeypatch.setattr(kind, "__module__", kind.__module__.replace(".", ".moved.", 1))


def test_pipeline_with_built_in_aggregates():
    assert SALES.aggregates["total"].is_built_in
    assert digest_of(SALES) == "36808e0f20aa2f1e"


def test_function_that_uses_a_declaration():
    assert digest_of(lambda events: events["event_time"] % SALES.window.size_ms) == "83574b880e570aad"


def test_function_that_uses_the_public_classes():
    assert digest_of(lambda events: RELEASED_CLASSES) == "1d2bb5e8ded04bde"


def test_subclass_of_a_built_in_aggregate():
    @dataclass(frozen=True)
    class Doubled(Increase):
        def result(self, state):
            return 2 * Increase.result(self, state)

    assert not Doubled("amount").is_built_in
    assert digest_of(Doubled("amount")) == "f0b867842c7ec27f"
