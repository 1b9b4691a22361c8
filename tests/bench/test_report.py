import report
from bench import Result, median_result
from cases import CASES
from page_tables import format_tables
from releases import OTHER
from spans import Span
from targets import TARGETS, check_targets

QUICK = Result("quick", 2_000_000, 1.0, 1.0, 400.0)
SLOW = Result("slow", 10_000, 2.0, 2.0, 80.0, "a note")


def results(*rows: Result) -> dict[str, Result]:
    return {r.name: r for r in rows}


def test_rows_have_rates() -> None:
    [quick, slow] = report.as_json(results(QUICK, SLOW), {})

    assert quick["events_per_second"] == 2_000_000
    assert slow == {
        "name": "slow",
        "events_per_second": 5_000,
        "events_per_cpu_second": 5_000,
        "peak_mb": 80.0,
        "events": 10_000,
        "seconds": 2.0,
        "cpu_seconds": 2.0,
        "note": "a note",
    }


def test_skipped_case_has_a_reason_and_no_figures() -> None:
    [row] = report.as_json({}, {"pathway": "cannot be installed"})

    assert row["name"] == "pathway"
    assert row["skipped"] == "cannot be installed"
    assert row["events_per_second"] is None


def test_only_targets_of_measured_rows_are_checked() -> None:
    text = check_targets(
        results(Result("backfill-late", 90, 1.0, 1.0, 1.0), Result("backfill-long", 100, 1.0, 1.0, 1.0))
    )

    assert text == "met     backfill-late ÷ backfill-long: 0.9 (≥ 0.8)"


def test_missed_targets_are_reported() -> None:
    peaks = {"peak MB of process 1": 300.0, "peak MB of process 2": 1_001.0}
    backfill = Result("backfill", 150, 1.0, 1.0, 1_301.0, figures=peaks)

    text = check_targets(results(backfill, Result("flink-backfill", 100, 1.0, 1.0, 1.0)))

    assert "MISSED  backfill, MB of the largest process: 1,001 (≤ 1,000)" in text
    assert "MISSED  backfill ÷ flink-backfill: 1.5 (≥ 2)" in text


def test_an_application_is_compared_with_flink_in_kafka_and_with_duckdb_in_cassandra() -> None:
    runs = results(
        Result("fleet-duckdb", 100, 2.0, 1.0, 1.0),
        Result("fleet-kafka", 100, 10.0, 1.0, 500.0),
        Result("fleet-flink", 100, 30.0, 1.0, 2_000.0),
        Result("fleet-cassandra", 100, 20.0, 1.0, 1.0),
    )

    assert check_targets(runs).splitlines() == [
        "met     fleet-kafka ÷ fleet-flink: 3 (≥ 2)",
        "met     fleet-kafka ÷ fleet-flink, memory: 0.25 (≤ 1)",
        "MISSED  fleet-cassandra ÷ fleet-duckdb, time: 10 (≤ 8)",
    ]


def test_targets_name_existing_cases() -> None:
    assert {case.removesuffix(OTHER) for target in TARGETS for case in target.needs} <= set(CASES)


def test_both_of_two_runs_count() -> None:
    slow = Result("live", 100, 1.0, 1.0, 10.0, figures={"ms": 500})
    fast = Result("live", 100, 0.5, 1.0, 30.0, figures={"ms": 300})

    median = median_result([slow, fast])

    assert (median.events_per_second, median.peak_mb, median.figures) == (150, 20, {"ms": 400})


def test_the_page_gets_rounded_tables_of_the_measured_cases() -> None:
    assert format_tables(results(Result("flink-long", 1_234_567, 1.0, 2.0, 432.1), SLOW)).splitlines() == [
        "| program | events/s | per CPU second | peak MB |",
        "|---|---|---|---|",
        "| Flink 2.3, 1,000 sensors | 1,230,000 | 617,000 | 432 |",
    ]


def test_row_contains_rates_with_warm_up() -> None:
    row = Result("flink", 800, 1.0, 2.0, 900.0, whole=Span(1_000, 2.0, 4.0))

    assert report.table([row]).splitlines()[1].split() == ["flink", "800", "400", "900", "500", "250"]
    assert report.as_json(results(row), {})[0]["events_per_cpu_second_with_warm_up"] == 250


def test_table_has_one_line_per_row() -> None:
    lines = report.table([QUICK, SLOW]).splitlines()

    assert len(lines) == 3
    assert lines[2].split() == ["slow", "5,000", "5,000", "80", "a", "note"]
