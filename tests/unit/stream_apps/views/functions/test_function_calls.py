"""Python functions in views: their arguments, results and errors."""

import errno
import math
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, TypedDict

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

import fluvial
from fluvial import Declaration
from fluvial.errors import PipelineError, ViewMemoryError
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.testing import run

TABLE = "CREATE TABLE t (id BIGINT PRIMARY KEY, body VARCHAR, z DOUBLE);"
ROWS = [{"id": 1, "body": "good", "z": 2.0}, {"id": 2, "body": "bad", "z": -1.0}, {"id": 3, "body": None, "z": None}]
Doubles = Annotated[pa.Array, "DOUBLE"]


def declare(select, *functions):
    return Declaration.from_sql(f"{TABLE} CREATE MATERIALIZED VIEW v AS {select}", functions=functions)


def compute(expression, *functions):
    """Return the value of an expression by id, and the messages of the dead letters."""
    result = run(declare(f"SELECT id, {expression} AS value FROM t", *functions), ROWS)
    return {row["id"]: row["value"] for row in result.rows}, [letter.error_message for letter in result.dead_letters]


@fluvial.function
def anomaly_score(z: float) -> float:
    return math.erf(abs(z) / math.sqrt(2))


@fluvial.function
def sentiment(body: str) -> float:
    return {"good": 1, "bad": -1}[body]


def test_python_still_calls_the_function():
    assert (sentiment("good"), sentiment.__name__) == (1, "sentiment")


def test_null_gives_null_unless_the_parameter_takes_none():
    @fluvial.function
    def describe_body(body: str | None, number: int) -> str | None:
        return None if number == 2 else repr(body)

    assert compute("sentiment(body)", sentiment) == ({1: 1.0, 2: -1.0, 3: None}, [])
    assert compute("describe_body(body, id)", describe_body) == ({1: "'good'", 2: None, 3: "None"}, [])


def test_columns_are_named_as_they_are_written():
    select = (
        'SELECT *, "sentiment(body)" + 1 AS more FROM (SELECT sentiment(body), z.ANOMALY_SCORE() FROM t WHERE id = 1)'
    )
    rows = run(declare(select, sentiment, anomaly_score), ROWS).rows
    assert rows == [{"sentiment(body)": 1.0, "z.anomaly_score()": anomaly_score(2.0), "more": 2.0}]


class Place(TypedDict):
    name: str
    stays: list[timedelta]


@pytest.mark.parametrize(
    ("annotation", "sql", "value"),
    [
        (bool, "true", True),
        (int, "7::TINYINT", 7),
        (bytes, "'a'::BLOB", b"a"),
        (date, "DATE '2026-03-01'", date(2026, 3, 1)),
        (time, "TIME '10:30'", time(10, 30)),
        (datetime, "TIMESTAMPTZ '2026-03-01 10:00Z'", datetime(2026, 3, 1, 10, tzinfo=UTC)),
        (timedelta, "INTERVAL 90 MINUTE", timedelta(minutes=90)),
        (list[float], "[1.5, NULL]", [1.5, None]),
        (dict[str, int], "MAP {'a': 1}", {"a": 1}),
        (Place, "{'name': 'a', 'stays': [INTERVAL 1 DAY]}", {"name": "a", "stays": [timedelta(days=1)]}),
        (Annotated[Decimal, "DECIMAL(12,2)"], "1.5", Decimal("1.50")),
        (Annotated[str | None, "UUID"], f"'{'0' * 32}'::UUID", "00000000-0000-0000-0000-000000000000"),
    ],
)
def test_values_pass_in_both_directions(annotation, sql, value):
    received = []

    @fluvial.function
    def repeat_value(given: annotation, _row: int) -> annotation:
        received.append(given)
        return given

    assert compute(f"repeat_value({sql}, id) = {sql}", repeat_value) == ({1: True, 2: True, 3: True}, [])
    assert (received[0], type(received[0])) == (value, type(value))


def test_an_int_takes_sums_of_any_size():
    @fluvial.function
    def count_digits(number: int) -> int:
        return len(str(number))

    select = "SELECT count_digits(sum(id)) AS small, count_digits(sum(id) << 70) AS large FROM t"
    assert run(declare(select, count_digits), ROWS).rows == [{"small": 1, "large": 22}]


@pytest.mark.parametrize("convert", [pa.array, lambda values: pa.chunked_array([values]), pa.Array.to_pylist])
def test_a_function_of_arrays_gets_batches_with_their_nulls(convert):
    @fluvial.function
    def halve(z: Doubles) -> Doubles:
        return convert(pc.divide(z.fill_null(8), 2))

    assert compute("halve(z)", halve) == ({1: 1.0, 2: -0.5, 3: 4.0}, [])


def test_a_batch_fails_only_for_its_bad_rows():
    @fluvial.function
    def root(z: Doubles) -> Doubles:
        with np.errstate(invalid="raise"):
            return np.sqrt(z.fill_null(0).to_numpy())

    values, [message] = compute("root(z)", root)
    assert values == {1: math.sqrt(2), 3: 0.0}
    assert "function root failed: FloatingPointError: invalid value" in message


def test_an_exception_is_a_dead_letter_unless_try_catches_it():
    @fluvial.function
    def approve(body: str) -> bool:
        if body == "bad":
            raise ValueError("this post\nis bad")
        return True

    values, [message] = compute("approve(body)", approve)
    assert values == {1: True, 3: None}
    assert "function approve failed: ValueError: this post is bad" in message
    assert "UDF" not in message
    assert compute("try(approve(body))", approve) == ({1: True, 2: None, 3: None}, [])


@pytest.mark.parametrize(
    ("annotation", "result", "problem"),
    [
        (int, 1.5, "is no BIGINT: it has the float 1.5"),
        (int, True, "the bool True"),
        (int, 1 << 70, "is no BIGINT"),
        (float, "1", "the str '1'"),
        (float, None, "returned None; add `| None`"),
        (str, b"a", "the bytes"),
        (list[str], "abc", "the str 'abc'"),
        (list[int], [0.5], "the float 0.5"),
        (date, datetime(2026, 3, 1, tzinfo=UTC), "the datetime"),
        (datetime, datetime.fromisoformat("2026-03-01"), "without a time zone"),
        (Place, {"nmae": "a"}, "the key 'nmae'"),
        (Annotated[Decimal, "DECIMAL(4,1)"], Decimal("0.25"), "is no DECIMAL(4,1)"),
    ],
)
def test_a_wrong_result_is_a_dead_letter(annotation, result, problem):
    @fluvial.function
    def answer(_body: str) -> annotation:
        return result

    values, messages = compute("answer(body)::VARCHAR", answer)
    assert values == {3: None}
    assert [problem in message for message in messages] == [True, True], messages


@pytest.mark.parametrize(
    ("convert", "problem"),
    [
        (lambda _: 1.0, "a float instead of an array"),
        (lambda z: z[:0], "0 values for 1 rows"),
        (lambda z: z.cast(pa.string()), "an array of string instead of DOUBLE"),
    ],
)
def test_a_wrong_batch_is_a_dead_letter(convert, problem):
    @fluvial.function
    def answer(z: Doubles) -> Doubles:
        return convert(z)

    values, messages = compute("answer(z)", answer)
    assert (values, [problem in message for message in messages]) == ({}, [True] * 3)


@pytest.mark.extended
@pytest.mark.parametrize("expression", ["allocate(id)", "try(allocate(id))", "try(allocate(1)) + id"])
@pytest.mark.parametrize("error", [MemoryError, pa.ArrowMemoryError, lambda: OSError(errno.ENOMEM, "no memory")])
def test_running_out_of_memory_is_no_dead_letter(expression, error):
    @fluvial.function
    def allocate(_size: int) -> int:
        raise error()

    with pytest.raises(ViewMemoryError, match=r"view v .* function allocate has run out of memory"):
        compute(expression, allocate)
    assert compute("sentiment(body)", sentiment)[1] == []


@pytest.mark.parametrize(
    ("select", "problem"),
    [
        ("SELECT mood(body) FROM t", r"mood does not exist.*@fluvial.function"),
        ("SELECT sentimant(body) FROM t", r"did you mean sentiment\?"),
        ("SELECT sentiment(z) FROM t", r"'sentiment\(DOUBLE\)'"),
        ("SELECT sentiment(body, z) FROM t", r"sentiment\(\)"),
    ],
)
def test_wrong_calls_are_refused(select, problem):
    with pytest.raises(PipelineError) as raised:
        Catalog([declare(select, sentiment)])
    assert "__" not in str(raised.value)
    raised.match(f"(?s){problem}")


def test_versions_of_a_function_run_side_by_side_in_threads():
    def compute_with(factor):
        @fluvial.function
        def scale(number: int) -> int:
            return factor * number

        return compute("scale(id)", scale)

    factors = [1, 2, 3, 4, 1]
    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(compute_with, factors))
    assert results == [({1: factor, 2: 2 * factor, 3: 3 * factor}, []) for factor in factors]
