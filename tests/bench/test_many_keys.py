import many_keys
import pyarrow as pa
from application import compare_tables
from application_live import PEAK_MB, LiveRun
from bench import Result
from targets import check_targets


def test_a_delay_is_the_median_of_the_slowest_view_in_its_period() -> None:
    run = LiveRun({"a": [90, 70, 1, 3], "b": [5, 5, 4, 6]}, [1, 1, 0.25, 0.75], 0, None, 0)

    assert run.select(slice(2)).slowest_median_ms == 80
    assert (run.second_half.slowest_median_ms, run.second_half.busy_cores) == (5, 0.5)


def test_tables_differ_by_a_repeated_row_but_not_by_rounding() -> None:
    expected = pa.table({"key": ["a", "b"], "sum": [0.3, None]})

    assert not compare_tables(expected, pa.table({"sum": [None, 0.1 + 0.2], "key": ["b", "a"]}))
    assert compare_tables(expected, expected.take([0, 1, 1])).unexpected == [("b", None)]
    assert compare_tables(expected, expected[1:]).missing == [("a", 0.3)]


def test_delays_are_compared_with_the_steady_one_of_the_short_history() -> None:
    names = (many_keys.DELAY, many_keys.CPU_PER_EVENT, many_keys.BACKFILL_RATIO, many_keys.STORAGE_RATIO, PEAK_MB)
    figures = dict.fromkeys(names, 2) | {many_keys.RESTART_DELAY: 8, many_keys.SMALL_CACHE_DELAY: 4}
    results = {name: Result(name, 1, 1, 1, 1, figures=figures) for name in ("social-small", "social", "social-large")}

    [missed] = (line for line in check_targets(results).splitlines() if line.startswith("MISSED"))

    assert missed.endswith("after a restart, ms: 4 (≤ 3)")
