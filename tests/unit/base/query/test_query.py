"""Plan queries: keys, columns, ranges and buckets."""

from datetime import UTC, date, datetime, timedelta, timezone

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.formats.columnar.arrow import KeyTextError
from fluvial.base.query import QueryError, QueryTable, TimeRange, iso, key_text, parse_key, plan, resolve
from fluvial.base.query.plan import buckets_of
from fluvial.base.query.tables import describe_view
from fluvial.base.query.views.hints import TimeGrid
from fluvial.base.results.layout import ViewLayout
from support.api import SENSOR_HOUR, SENSOR_MINUTE, SENSOR_TYPES, view_table

DAYS = QueryTable(
    "fluvial",
    "sensor_minute",
    (("sensor_id", "text"), ("metric", "text")),
    "day",
    "window_start",
    (("sensor_id", "text"), ("metric", "text"), ("day", "date"), ("window_start", "timestamp"), ("mean", "double")),
)
MONTHS = QueryTable("fluvial", "numbered", (("number", "int"),), "month", "window_start", (("number", "int"),))
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
HOUR = TimeRange(NOON, NOON + timedelta(hours=1))


def to_ms(moment: datetime) -> datetime:
    """Return the millisecond that a moment is in: windows begin at whole ones."""
    return moment.replace(microsecond=moment.microsecond // 1000 * 1000)


moments = st.datetimes(datetime(1970, 1, 2), datetime(2100, 1, 1), timezones=st.just(UTC)).map(to_ms)


def test_view_without_its_key_points_to_sql() -> None:
    layout = ViewLayout("cohorts", (("week", "BIGINT"), ("cohort", "DATE")), ("week",), "cohort", "month", 0)
    table = describe_view("fluvial", "cohorts", layout)
    with pytest.raises(QueryError) as refusal:
        plan(table, [[]])
    assert refusal.value.hint == 'fluvial query cohorts WEEK, or for all rows: fluvial sql "FROM cohorts"'


def test_reserved_names_are_quoted() -> None:
    table = QueryTable("fluvial", "Order", (("token", "text"),), "day", "window_start", (("token", "text"),))
    assert (table.cql_name, table.cql_token) == ('fluvial."Order"', 'token("token", day)')


@pytest.mark.parametrize("key", [[], ["a"], ["a", "b", "c"]])
def test_wrong_number_of_key_parts_is_rejected(key: list[str]) -> None:
    with pytest.raises(QueryError, match=r"read by sensor_id and metric, given \d keys?; .*SENSOR_ID METRIC"):
        plan(DAYS, [key], HOUR)


def test_unknown_column_is_rejected() -> None:
    with pytest.raises(QueryError, match=r"no column median; its columns are sensor_id, .*mean"):
        plan(DAYS, [["a", "t"]], HOUR, columns=["median"])


def test_empty_range_is_rejected() -> None:
    with pytest.raises(QueryError, match=r"from 2026-03-01T12:00:00Z to 2026-03-01T12:00:00Z is empty"):
        plan(DAYS, [["a", "t"]], TimeRange(NOON, NOON))


def test_range_is_converted_to_utc_and_whole_milliseconds() -> None:
    east = timezone(timedelta(hours=14))
    begin = datetime(2026, 3, 2, 1, tzinfo=east) + timedelta(microseconds=1)
    query = plan(DAYS, [["a", "t"]], TimeRange(begin, begin + timedelta(hours=1)))
    assert query.range == TimeRange(
        datetime(2026, 3, 1, 11, 0, 0, 1000, UTC), datetime(2026, 3, 1, 12, 0, 0, 1000, UTC)
    )
    assert buckets_of(query) == [date(2026, 3, 1)]
    with pytest.raises(QueryError, match="has no time zone"):
        plan(DAYS, [["a", "t"]], TimeRange(datetime(2026, 3, 1), NOON))


def test_key_is_converted_to_its_column_type_or_rejected() -> None:
    assert plan(MONTHS, [["42"]], HOUR).keys == ((42,),)
    with pytest.raises(KeyTextError, match="number: 'x' is not a valid int"):
        plan(MONTHS, [["x"]], HOUR)


@pytest.mark.parametrize(
    ("kind", "text"), [("int", "2147483648"), ("tinyint", "-129"), ("bigint", "9" * 30), ("text", "\udcff")]
)
def test_key_that_cassandra_does_not_allow_is_rejected(kind: str, text: str) -> None:
    table = QueryTable("fluvial", "t", (("k", kind),), "day", "window_start", (("k", kind),))
    with pytest.raises(KeyTextError, match=f"is not a valid {kind}"):
        plan(table, [[text]], HOUR)


def test_too_many_buckets_are_rejected() -> None:
    with pytest.raises(QueryError, match="more than 10,000 days"):
        plan(DAYS, [["a", "t"]], TimeRange(datetime(1971, 1, 1, tzinfo=UTC), NOON))


@given(moments, moments)
def test_buckets_are_the_days_of_the_range(one: datetime, other: datetime) -> None:
    begin, end = sorted((one, to_ms(one + (other - one) / 50)))
    if begin == end:
        return
    days = buckets_of(plan(DAYS, [["a", "t"]], TimeRange(begin, end), order="oldest"))
    assert days[0] == begin.date()
    assert days == [days[0] + timedelta(days=i) for i in range(len(days))]
    last = datetime.combine(days[-1], datetime.min.time(), UTC)
    assert last < end <= last + timedelta(days=1)


@given(moments, moments)
def test_buckets_are_the_months_of_the_range(one: datetime, other: datetime) -> None:
    begin, end = sorted((one, other))
    if begin == end:
        return
    months = buckets_of(plan(MONTHS, [["1"]], TimeRange(begin, end)))
    last = end - timedelta(milliseconds=1)
    touched = {(begin + timedelta(days=d)).date().replace(day=1) for d in range((last - begin).days + 1)}
    touched.add(last.date().replace(day=1))
    assert months == sorted(touched, reverse=True)


def test_end_at_midnight_excludes_the_new_day() -> None:
    midnight = datetime(2026, 3, 2, tzinfo=UTC)
    assert buckets_of(plan(DAYS, [["a", "t"]], TimeRange(NOON, midnight))) == [date(2026, 3, 1)]


def test_times_are_formatted_without_trailing_zeros() -> None:
    assert iso(NOON) == "2026-03-01T12:00:00Z"
    assert iso(NOON + timedelta(milliseconds=5)) == "2026-03-01T12:00:00.005Z"


@given(st.lists(st.text(), min_size=1, max_size=4))
def test_key_is_restored_from_its_text_form(key: list[str]) -> None:
    assert list(parse_key(key_text(key))) == key


def test_commas_and_percent_signs_in_keys_are_encoded() -> None:
    assert key_text(("a,b", "50%")) == "a%2Cb,50%25"
    with pytest.raises(QueryError, match="percent-encode UTF-8"):
        parse_key("%ff")


def sensor(name: str, step_ms: int) -> QueryTable:
    return view_table(name, SENSOR_TYPES, "sensor_id metric", "day", TimeGrid(step_ms))


@pytest.mark.parametrize(
    ("span", "points", "table"),
    [
        (timedelta(hours=6), 1_000, "sensor_minute"),
        (timedelta(minutes=1_000), 1_000, "sensor_minute"),
        (timedelta(minutes=1_001), 1_000, "sensor_hour"),
        (timedelta(days=900), 1_000, "sensor_hour"),
    ],
)
def test_finest_suitable_table_or_else_the_coarsest_is_selected(span: timedelta, points: int, table: str) -> None:
    tables = [SENSOR_HOUR, sensor("sensor_alarms", 1_000), SENSOR_MINUTE, sensor("site_day", 86_400_000)]
    assert resolve(tables, "sensor", TimeRange(NOON, NOON + span), points).name == table


def test_unknown_family_of_tables_is_rejected() -> None:
    with pytest.raises(QueryError, match=r"no view engine_minute, .*available: sensor"):
        resolve([SENSOR_HOUR], "engine", HOUR, 100)
