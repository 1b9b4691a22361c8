"""Pure functions of the API: cursors, formats, times, keys, problem details."""

import contextlib
import json
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fluvial.base.query import key_text
from fluvial.serving.api.formats import MEDIA_TYPES, accepts_gzip, negotiate
from fluvial.serving.api.parameters import CursorSigner, keys, parse_rfc3339
from fluvial.serving.api.problems import KINDS, ApiError, response
from support.api import Clock

PLACES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(st.text(), PLACES)
def test_cursor_round_trips(question: str, place: object) -> None:
    cursors = CursorSigner(b"s", 60, Clock())
    made = cursors.make(question, place)
    assert made.isascii()
    assert "=" not in made
    assert cursors.read(question, made) == place


@given(st.text(), st.text())
def test_cursor_of_another_query_or_secret_is_rejected(one: str, other: str) -> None:
    made = CursorSigner(b"s", 60, Clock()).make(one, [1])
    with pytest.raises(ApiError, match="not created by this API"):
        CursorSigner(b"t", 60, Clock()).read(one, made)
    if one != other:
        with pytest.raises(ApiError, match="other parameters"):
            CursorSigner(b"s", 60, Clock()).read(other, made)


@given(st.text() | st.binary().map(lambda b: b.decode("latin-1")))
def test_invalid_cursor_is_rejected(text: str) -> None:
    with pytest.raises(ApiError) as e:
        CursorSigner(b"s", 60).read("q", text)
    assert e.value.kind == "bad-cursor"


@pytest.mark.parametrize(
    ("accept", "form"),
    [
        (None, "json"),
        ("", "json"),
        ("*/*", "json"),
        ("application/json", "json"),
        ("application/*", "json"),
        ("text/*", "csv"),
        ("text/csv; charset=utf-8", "csv"),
        ("TEXT/CSV", "csv"),
        ("application/vnd.apache.arrow.stream, application/json;q=0.5", "arrow"),
        ("application/json;q=0.5, application/x-ndjson", "ndjson"),
        ("application/json;q=0, */*", "columns"),
        ("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", "json"),
        ("application/vnd.fluvial.columns+json", "columns"),
        ("image/png, */*;q=0.1", "json"),
    ],
)
def test_preferred_format_is_selected(accept: str | None, form: str) -> None:
    assert negotiate(None, accept) == form
    assert negotiate("arrow", accept) == "arrow"


@given(st.text())
def test_any_accept_header_is_parsed(accept: str) -> None:
    with contextlib.suppress(ApiError):
        assert negotiate(None, accept) in MEDIA_TYPES
    accepts_gzip(accept)


@pytest.mark.parametrize(
    ("header", "wanted"),
    [(None, False), ("gzip", True), ("br, gzip;q=0.1", True), ("gzip;q=0", False), ("identity", False), ("*", False)],
)
def test_gzip_is_negotiated(header: str | None, wanted: bool) -> None:
    assert accepts_gzip(header) is wanted


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("2026-03-01T12:00:00Z", datetime(2026, 3, 1, 12, tzinfo=UTC)),
        ("2026-03-01t12:00:00z", datetime(2026, 3, 1, 12, tzinfo=UTC)),
        ("2026-03-01T13:30:00+01:30", datetime(2026, 3, 1, 12, tzinfo=UTC)),
        ("2026-03-01T12:00:00.1239Z", datetime(2026, 3, 1, 12, 0, 0, 123_000, tzinfo=UTC)),
        ("2026-03-01T12:00:00.123456789Z", datetime(2026, 3, 1, 12, 0, 0, 123_000, tzinfo=UTC)),
    ],
)
def test_rfc_3339_times_are_parsed(text: str, moment: datetime) -> None:
    assert parse_rfc3339(text, "from") == moment


@given(st.text() | st.from_regex(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)", fullmatch=True))
def test_any_text_is_parsed_or_rejected(text: str) -> None:
    with contextlib.suppress(ApiError):
        moment = parse_rfc3339(text, "to")
        assert moment.tzinfo is UTC
        assert moment.microsecond % 1_000 == 0


@given(st.lists(st.lists(st.text(), min_size=1), max_size=5))
def test_keys_round_trip(given_keys: list[list[str]]) -> None:
    assert keys([key_text(k) for k in given_keys], 10) == tuple(dict.fromkeys(map(tuple, given_keys)))


@pytest.mark.parametrize("kind", KINDS)
def test_problem_has_all_details(kind: str) -> None:
    answer = response(ApiError(kind, "what", where="w", hint="do this", retry_after_seconds=0.2))
    body = json.loads(bytes(answer.body))
    assert (body["detail"], body["where"], body["next"], answer.headers["retry-after"]) == ("what", "w", "do this", "1")
    assert body["status"] == answer.status_code
