"""Plans stay as they are stored: another fingerprint or schema would force every deployment to rebuild.

``PYTHONPATH=tests python tests/unit/stream_apps/plan/test_pinned_plans.py`` prints tests/data/plans.json for a deliberate change.
"""

import json
import random
from dataclasses import replace
from pathlib import Path

import pytest

from fluvial import Computed, Count, Declaration, Hopping, Latest, Lookup, Mean, Pipeline, Rekey, Session, Tumbling
from fluvial.errors import PipelineError, SchemaError
from fluvial.pipelines.plan.descriptions import describe_pipeline
from fluvial.pipelines.plan.fingerprints import digest_of, pipeline_fingerprint, rekey_fingerprint
from fluvial.pipelines.plan.topics import forwards_in
from fluvial.settings import KafkaSettings, Settings, WorkerSettings
from fluvial.stream_apps.declare.digest_suffixes import remove_suffixes
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.loading import load_catalog
from support.joins import HOUR, ORDERS, PAID, SCHEMAS

ROOT = Path(__file__).parents[4]
PINNED = ROOT / "tests" / "data" / "plans.json"
EXAMPLES = ("energy", "shop", "social", "weather")
SEEDS = range(40)

BY_STORE = Rekey(ORDERS, "by-store", "trade.Copy", ("store", "number", "amount", "event_time"), "store")
SOURCES = (
    {"source": ORDERS},
    {"source": replace(ORDERS, identity=("order_id", "number"), identity_has_time=False)},
    {"source": ORDERS.name},
    {"source": ORDERS.name, "event": ORDERS.event},
    {"source": PAID},
    {"source": BY_STORE.topic, "upstream": BY_STORE},
)
WINDOWS = (Tumbling(HOUR), Tumbling(72 * HOUR), Hopping(2 * HOUR, HOUR), Session(HOUR), Latest())
AGGREGATES = (
    {"aggregates": {"amount": Mean("amount")}},
    {"aggregates": {"amount": Count(where=lambda events: events["amount"] > 1)}},
    {"aggregates": ("count", "sum"), "value": "amount"},
)
OPTIONS = {
    "computed": Computed("twice", "double", lambda events: 2 * events["amount"]),
    "early_ms": 0,
    "explode": "items",
    "identity": "amount",
    "identity_has_time": False,
    "identity_ms": HOUR,
    "join": Lookup("stores", "store", {"region": "string"}),
    "late": "drop",
    "lateness_ms": 5,
    "time": "partition",
    "where": lambda events: events["amount"] > 2,
}


def generate_catalog(seed):
    """Return the catalog of the valid ones among some random pipelines. Readers are declared before their sources."""
    rng = random.Random(seed)
    kafka = KafkaSettings(topic_prefix=rng.choice(["", "team-"]))
    pipelines = []
    catalog = Catalog([], kafka)
    for number in range(6):
        rows = [{"source": source} for pipeline in pipelines for source in (pipeline, pipeline.result_topic)]
        arguments = rng.choice([*SOURCES, *rows]) | rng.choice(AGGREGATES)
        arguments |= {name: value for name, value in OPTIONS.items() if rng.random() < 0.15}
        key = rng.choice(["store", "number", ["store", "number"], ()])
        try:
            pipeline = Pipeline(key=key, window=rng.choice(WINDOWS), table=f"table_{number}", **arguments)
            catalog = Catalog([Declaration((pipeline, *pipelines), schemas=SCHEMAS)], kafka, retention_days=seed % 2)
        except PipelineError, SchemaError:
            continue
        pipelines.insert(0, pipeline)
    return catalog


def as_released(fingerprint):
    """Return a fingerprint with the digest that releases up to 0.4 have stored, which it must accept."""
    digest = remove_suffixes(fingerprint.digest)
    assert fingerprint.matches(digest)
    return replace(fingerprint, digest=digest)


def digest_plans(catalog):
    """Return a digest of all that is stored or derived for each pipeline, and one of all topics."""
    plans = catalog.plans()
    routes = {
        topic: (plan.event_time, plan.upstream_topics, sorted(plan.rekeyed_topics)) for topic, plan in plans.items()
    }
    digests = {"topics": digest_of((catalog.topics, catalog.event_topics, routes))}
    for pipeline in catalog.engine.pipelines:
        forwards = forwards_in(plans[pipeline.source]).get(pipeline.name, ())
        fingerprint = as_released(pipeline_fingerprint(pipeline, 4, forwards))
        # Version 0.1 had no named aggregates, and the text of those with a filter has an address.
        released = fingerprint.released if isinstance(pipeline.aggregates, tuple) else ""
        copies = [
            (as_released(rekey_fingerprint(rekey)), rekey.row_key, rekey.preview_ms) for rekey in pipeline.upstream
        ]
        digests[pipeline.name] = digest_of(
            (
                fingerprint.digest,
                released,
                fingerprint.without_identity,
                copies,
                describe_pipeline(pipeline),
                pipeline.table,
            )
        )
    return digests


def digest_group(group):
    if group == "generated":
        return {str(seed): digest_of(digest_plans(generate_catalog(seed))) for seed in SEEDS}
    if group == "shipped":
        return digest_plans(load_catalog(Settings()))
    worker = WorkerSettings(shipped=False, declarations=str(ROOT / "examples" / group / "declaration.py"))
    return digest_plans(load_catalog(Settings(worker=worker)))


GROUPS = ("shipped", *EXAMPLES, "generated")


@pytest.mark.parametrize("group", GROUPS)
def test_fingerprints_schemas_and_routes_are_the_pinned_ones(group):
    assert digest_group(group) == json.loads(PINNED.read_text())[group]


if __name__ == "__main__":
    print(json.dumps({group: digest_group(group) for group in GROUPS}, indent=2))
