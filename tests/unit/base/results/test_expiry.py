"""The options ``time`` and ``retention`` of views."""

from datetime import UTC, datetime, timedelta

import numpy as np
import pyarrow as pa
import pytest

from fluvial import Declaration, testing
from fluvial.base.results.expiry import compute_expiries
from fluvial.base.results.layout import ViewLayout
from fluvial.base.results.rows import cells_to_fields, find_expired, store_rows
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.cli.explain_views import describe_view, format_view
from fluvial.errors import PipelineError
from fluvial.operations.audit.options import AuditSelection
from fluvial.operations.audit.views.comparison import ViewComparison
from fluvial.serving.api.live_topics import LiveViewEncoder
from fluvial.settings import DEFAULT_CLIENTS, WorkerSettings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.views.messages.result_records import cells_to_records
from fluvial.testing.memory import Deployment
from support.dataflows import START, reference_database
from support.released_plans import list_continued_digests

LATEST = "SELECT device, max(t) AS seen FROM beats GROUP BY device"
ONE_DAY = "time = 'SEEN', retention = '1 day'"


def declare(options, select=LATEST):
    return Declaration.from_sql(f"""
        CREATE TABLE beats (device VARCHAR NOT NULL, t TIMESTAMPTZ NOT NULL) WITH (key = 'device', time = 't');
        CREATE MATERIALIZED VIEW v WITH ({options}) AS {select};
        CREATE MATERIALIZED VIEW reader AS SELECT count(*) AS devices FROM v;""")


@pytest.mark.parametrize(
    ("options", "problem", "hint"),
    [
        ("retention = '1 day'", "has no time", "set time = 'seen'"),
        ("retention = '1 day', key = 'seen'", "has no time", "remove seen from the key"),
        ("time = 'sen'", "no column sen", "did you mean seen?"),
        ("time = 'device'", "is VARCHAR", "set time = 'seen'"),
        ("time = 'seen, device'", "time is", "one column"),
        ("time = 'seen', key = 'seen'", "both the time and in the key", "remove it"),
        ("retention = 90", "retention is 90", "'90 days'"),
        ("retention = '0 days'", "retention is", "'90 days'"),
        ("retention = '21 years'", "7,300 days", "remove it"),
        ("ttl = '1 day'", "unknown option", "retention = "),
        (f"{ONE_DAY}, alert = true", "an alert has no retention", "now()"),
        ("lag = 30", "lag is 30", "'30 seconds'"),
        ("lag = '2 days'", "more than a day", "shorten it"),
        ("target_lag = '1 minute'", "unknown option", "lag = "),
        ("lag = '1 minute', alert = true", "an alert has no lag", "now()"),
    ],
)
def test_invalid_options_are_refused(options, problem, hint):
    with pytest.raises(PipelineError, match=f"<sql>:3:.*{problem}") as caught:
        Catalog([declare(options)])
    assert hint in caught.value.hint


def test_retention_changes_the_view_but_not_its_reader():
    unlimited, former_reader = Catalog([declare("time = 'seen'")]).views
    limited, reader = Catalog([declare(ONE_DAY)]).views
    assert list_continued_digests(limited).isdisjoint(list_continued_digests(unlimited))
    assert list_continued_digests(reader) == list_continued_digests(former_reader)
    assert "retention" not in unlimited.layout.comment
    assert ViewLayout.from_comment(limited.layout.comment) == limited.layout
    assert "for 1 d after their seen" in "\n".join(format_view(describe_view(limited, WorkerSettings())))


def test_run_leaves_out_expired_rows():
    beats = [{"device": "a", "t": START}, {"device": "b", "t": START + timedelta(milliseconds=1)}]
    tables = testing.run(declare(ONE_DAY), beats, until=START + timedelta(days=1)).tables
    assert [row["device"] for row in tables["v"]] == ["b"]
    assert tables["reader"] == [{"devices": 2}]


@pytest.mark.parametrize("sql_type", ["DATE", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE"])
def test_sinks_and_checks_agree_on_expired_rows(sql_type):
    layout = ViewLayout("v", (("a time", sql_type),), (), "a time", "day", 0, retention_ms=86_400_000)
    times = "['1900-01-01', '1969-12-31', '1970-01-01', NULL, 'infinity', '-infinity', '0001-01-01', '12000-01-01']"
    rows = reference_database().sql(f'SELECT unnest({times})::{sql_type} AS "a time"').to_arrow_table()
    cells = store_rows(layout, rows, np.arange(len(rows)), 0)
    expected = [True] * 2 + [False] * 6
    assert (compute_expiries(layout, cells_to_fields(layout, cells)) <= 0).tolist() == expected
    assert find_expired(layout, rows, 0).tolist() == expected
    assert find_expired(layout, cells, 0).tolist() == expected


@pytest.mark.parametrize(("stored", "kinds"), [(0, ["missing"]), (1, []), (2, []), (3, ["not expected"])])
def test_audit_accepts_either_outcome_only_near_the_expiry(stored, kinds):
    view, _ = Catalog([declare(ONE_DAY)]).views
    times = [datetime.now(UTC) - timedelta(days=days) for days in range(3)]
    beats = pa.table({"device": ["current", "expiring", "expired"], "t": times})
    with reference_database().cursor() as cursor:
        comparison = ViewComparison(cursor, view, AuditSelection(), DEFAULT_CLIENTS.now_ms)
        comparison.reference.add_records("beats", beats)
        comparison.compute_expected()
        comparison.add_actual(beats.rename_columns(["device", "seen"])[:stored])
        assert [difference.kind for difference in comparison.compare()[1]] == kinds
        assert comparison.find_changed_groups() == set()


def test_live_stream_skips_updates_of_expired_rows():
    deployment = Deployment(Catalog([declare(ONE_DAY)]))
    view = deployment.catalog.views[0]
    topic = view.result_topic
    rows = pa.table({"device": ["expired", "current"], "seen": [datetime(2020, 1, 1, tzinfo=UTC), datetime.now(UTC)]})
    fields = cells_to_records(view, store_rows(view.layout, rows, np.arange(2), 0), 0, 0).columns
    values = deployment.writers.encoders[topic].encode(fields).tolist()
    records = columns_of(topic, 0, [PlainRecord(offset, 0, b"key", value) for offset, value in enumerate(values)], 2)
    decoder = deployment.decoder(topic)
    batch = LiveViewEncoder(view.layout, decoder).of_columns(records, decoder.decode(records), 2)
    [row] = batch.rows
    assert "current" in str(row)
