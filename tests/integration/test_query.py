"""`fluvial query` with a real Cassandra: rows of several time buckets, in both orders and every format."""

import io
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pyarrow.ipc
import pyarrow.parquet
import pytest
from typer.testing import CliRunner, Result

from fluvial.cli import build_app
from fluvial.errors import FluvialError
from fluvial.settings import CassandraSettings
from support.sensor_views import stored_sensor_views

pytestmark = pytest.mark.integration

# Every 15 minutes of the last three full days, newest first.
END = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0)
STARTS = [END - timedelta(minutes=15 * (i + 1)) for i in range(3 * 96)]


@pytest.fixture(scope="module")
def tables(cassandra: CassandraSettings) -> Iterator[CassandraSettings]:
    rows = [("a b", start, float(i)) for i, start in enumerate(STARTS)] + [("other", STARTS[0], 0.5)]
    with stored_sensor_views(cassandra, {"sensor_minute": rows}) as settings:
        yield settings


@pytest.fixture
def run(tables: CassandraSettings, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FLUVIAL_CASSANDRA__CONTACT_POINTS", tables.contact_points)
    monkeypatch.setenv("FLUVIAL_CASSANDRA__PORT", str(tables.port))
    monkeypatch.setenv("FLUVIAL_CASSANDRA__KEYSPACE", tables.keyspace)
    monkeypatch.setenv("FLUVIAL_CASSANDRA__LOCAL_DATACENTER", tables.local_datacenter)

    def query(*arguments: str) -> Result:
        result = CliRunner().invoke(build_app(), ["query", *arguments], catch_exceptions=True)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return result

    return query


def rfc3339(moment: datetime) -> str:
    return moment.isoformat().replace("+00:00", "Z")


def means(result: Result) -> list[float]:
    return [json.loads(line)["mean"] for line in result.stdout.splitlines()]


KEY = ("sensor_minute", "a b", "temperature")


def test_rows_of_all_buckets_are_returned_newest_first(run) -> None:
    found = run(*KEY, "--from", rfc3339(STARTS[-1]), "--to", rfc3339(END), "--format", "json")
    assert means(found) == [float(i) for i in range(len(STARTS))]


def test_rows_can_be_returned_oldest_first_with_a_limit(run) -> None:
    found = run(*KEY, "--from", "-5d", "--to", rfc3339(END), "--format", "json", "--order", "oldest", "--limit", "100")
    assert means(found) == [float(i) for i in reversed(range(len(STARTS)))][:100]


def test_range_of_many_years_is_read(run) -> None:
    found = run(*KEY, "--from", "2015-01-01", "--format", "json", "--order", "oldest")
    assert means(found) == [float(i) for i in reversed(range(len(STARTS)))]


def test_range_includes_its_start_but_not_its_end(run) -> None:
    found = run(*KEY, "--from", rfc3339(STARTS[100]), "--to", rfc3339(STARTS[98]), "--format", "json")
    assert means(found) == [99.0, 100.0]


def test_latest_rows_are_found_without_a_range(run) -> None:
    assert means(run(*KEY, "--latest", "100", "--format", "json")) == [float(i) for i in range(100)]
    assert means(run(*KEY, "--latest", "2", "--to", rfc3339(STARTS[200]), "--format", "json")) == [201.0, 202.0]


def test_binary_formats_are_written_to_stdout_or_a_file(run, tmp_path) -> None:
    arrow = run(*KEY, "--latest", "10", "--format", "arrow")
    assert pyarrow.ipc.open_stream(arrow.stdout_bytes).read_all().num_rows == 10
    path = tmp_path / "rows.parquet"
    result = run(*KEY, "--latest", "10", "--output", str(path))
    found = pyarrow.parquet.read_table(io.BytesIO(path.read_bytes()))
    assert found.column("window_start").to_pylist() == STARTS[:10]
    assert found.column_names[:7] == [
        "sensor_id",
        "metric",
        "window_start",
        "window_end",
        "count",
        "sum",
        "mean",
    ]
    assert (result.stdout, result.stderr.strip()) == ("", f"10 rows written to {path}.")


def test_resolution_follows_the_range(run) -> None:
    for start, view in (("-1d", "sensor_minute"), ("-30d", "sensor_hour")):
        assert f"sensor: rows of {view}." in run("sensor", *KEY[1:], "--resolution", "auto", "--from", start).stderr


def test_plot_is_drawn(run) -> None:
    plot = run(*KEY, "--latest", "288", "--plot").stdout
    assert "sensor_minute a b temperature   ● mean" in plot
    assert plot.count("●") > 50


def test_only_the_selected_columns_and_the_time_are_read(run) -> None:
    [row] = run(*KEY, "--latest", "1", "--columns", "p95,count", "--format", "json").stdout.splitlines()
    assert list(json.loads(row)) == ["window_start", "p95", "count"]


def test_tables_are_listed_with_their_keys(run) -> None:
    assert ["sensor_minute", "SENSOR_ID", "METRIC"] in [line.split() for line in run("tables").stdout.splitlines()]


def test_key_without_rows_is_reported_with_existing_keys(run) -> None:
    found = run("sensor_minute", "nobody", "temperature", "--from", "-1h")
    assert found.stdout == ""
    assert "No rows of sensor_minute for nobody temperature from" in found.stderr
    assert "Keys that exist: " in found.stderr
    assert "other temperature" in found.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            ("sensor_second", "a", "b", "--from", "-1h"),
            r"has no view sensor_second; it has .*sensor_minute.*fluvial sql",
        ),
        (("sensor_minute", "a b", "--from", "-1h"), r"given 1 key; keys that exist: .*; fluvial query sensor_minute"),
        (("alerts", "hot"), r"needs a time range; fluvial query alerts hot --from -1h, or --latest 20"),
        ((*KEY, "--from", "-1h", "--latest", "3"), r"cannot be combined"),
        ((*KEY, "--limit", "3", "--latest", "3"), r"cannot be combined; --latest 3 is each key's limit"),
        ((*KEY, "--from", "tuesday"), r"'tuesday' is not a valid time"),
        ((*KEY, "--latest", "1", "--columns", "median"), r"has no column median; its columns are sensor_id"),
        ((*KEY, "--from", "-1h", "--plot", "-o", "a.png"), r"a.png would be an image.*fluvial plot … --output a.png"),
        ((*KEY, "--from", "-5d", "-o", "nowhere/a.csv"), r"nowhere/a.csv: No such file or directory; choose a file"),
        ((*KEY, "--from", "-1h", "--plot", "--format", "csv"), r"both go to stdout; write the data to a file"),
    ],
)
def test_invalid_arguments_are_reported_with_valid_ones(run, arguments: tuple[str, ...], message: str) -> None:
    with pytest.raises(FluvialError, match=message):
        run(*arguments)
