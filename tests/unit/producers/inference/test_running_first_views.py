"""What `fluvial infer` prints runs, and has the right rows."""

from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from fluvial import Declaration
from fluvial.producers.convert.times import TimeRules, parse_zone
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.testing import ExternalRecord, run
from support.first_views import Record, infer_as_file, infer_file, suggest_for_topic
from support.table_imports import write_records

pytestmark = pytest.mark.slow

START = datetime(2026, 3, 2, tzinfo=UTC)


def list_hours(count: int) -> list[str]:
    return [(START + timedelta(hours=hour)).isoformat() for hour in range(count)]


def read_columns(declaration: Declaration, events: dict[str, Any], *names: str) -> list[tuple[Any, ...]]:
    result = run(declaration, events)
    assert not result.dead_letters
    [rows] = result.tables.values()
    return sorted((tuple(row[name] for name in names) for row in rows), key=str)


def infer_topic(records: list[Record]) -> Declaration:
    return Declaration.from_sql(suggest_for_topic(records).sql)


def test_increase_of_a_meter_spans_buckets_gaps_and_a_reset() -> None:
    readings: list[float | None] = [*range(1_000, 1_072, 2), *range(2, 26, 2)]
    readings[30] = None
    records = [{"meter": "m", "time": time, "kwh": kwh} for time, kwh in zip(list_hours(48), readings, strict=True)]
    twice = {"events": [ExternalRecord(record) for record in 2 * records]}
    view = infer_topic(records)
    assert read_columns(view, twice, "increase_kwh") == [(46,), (48,)]


def test_foreign_reading_of_a_meter_cancels_out() -> None:
    readings = [5_000 if hour == 10 else 1_000 + 2 * hour for hour in range(24)]
    records = [{"meter": "m", "time": time, "kwh": kwh} for time, kwh in zip(list_hours(24), readings, strict=True)]
    view = infer_topic(records)
    assert read_columns(view, {"events": list(map(ExternalRecord, records))}, "increase_kwh") == [(46,)]


@pytest.mark.parametrize("labels", [{}, {"sensor": "s"}])
def test_view_of_a_topic_has_the_identity_and_the_mean(labels: Record) -> None:
    records = [labels | {"time": time, "temperature": n % 2 + 0.5} for n, time in enumerate(list_hours(24))]
    twice = {"events": [ExternalRecord(record) for record in 2 * records]}
    assert read_columns(infer_topic(records), twice, "row_count", "avg_temperature") == [(24, 1.0)]


def test_repeat_with_a_later_timestamp_counts_once() -> None:
    records = [{"event_id": f"e{n}", "amount": 1.5} for n in range(20)]
    start_ms = int(START.timestamp() * 1_000)
    twice = {"events": [ExternalRecord(record, None, start_ms + n) for n, record in enumerate(2 * records)]}
    assert read_columns(infer_topic(records), twice, "row_count", "total_amount") == [(20, 30.0)]


@pytest.mark.parametrize(("zone", "hours_ahead"), [("Europe/Berlin", 1), ("+01:00", 1), ("-04:00", -4)])
def test_days_begin_in_the_given_zone(tmp_path, zone: str, hours_ahead: int) -> None:
    local_times = [time.removesuffix("+00:00") for time in list_hours(24)]
    path = write_records(tmp_path, [{"time": time, "rain": n % 2} for n, time in enumerate(local_times)])
    inferred = infer_file(path, ImportRequest(times=TimeRules(parse_zone(zone))))
    midnight = START - timedelta(hours=hours_ahead)
    events = {"events": [{"time": midnight + timedelta(hours=hour), "rain": 1} for hour in range(24)]}
    assert read_columns(Declaration.from_sql(inferred.sql), events, "window_start", "total_rain") == [(midnight, 24)]


def test_dated_rows_are_summed_by_their_date_with_prices(tmp_path) -> None:
    records = [{"order_id": n, "date": f"2026-03-0{2 + n % 2}", "quantity": 2, "unit_price": 1.25} for n in range(20)]
    declaration = Declaration.from_sql(infer_as_file(tmp_path, records).sql)
    rows = read_columns(declaration, {"events": records}, "window_start", "total_amount")
    assert rows == [(date(2026, 3, 2), 25), (date(2026, 3, 3), 25)]
