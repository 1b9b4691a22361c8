"""All ways into a table agree about every value: each way × each column type × each form of table."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from math import inf, nan
from uuid import UUID

import pytest

from fluvial.client.outbox import _json
from fluvial.producers.convert.json_values import load_json
from support.table_rows import AN_UUID, COLUMNS, ROWS
from support.ways_in import STATION, TIME, WAYS, Destination

MOMENT = datetime(2026, 3, 1, 12, 0, 0, 250_000, UTC)
STATIONS = ("north/1", "south/1", "north/2")
OWN_COLUMNS = f"{STATION} VARCHAR NOT NULL, {TIME} TIMESTAMPTZ NOT NULL, slot INTEGER NOT NULL"
EVENTS = f"key = '{STATION}', time = '{TIME}'"
LABELS = "ENUM('low', 'high')"
TYPED_COLUMNS = ", ".join(f"{column.name} {column.type}" for column in COLUMNS) + f", level {LABELS}"


@dataclass(frozen=True)
class Form:
    """A table, and what events send beyond the usual columns, and what their rows then have."""

    options: str
    definitions: str = ""
    sent: dict = field(default_factory=dict)
    stored: dict = field(default_factory=dict)
    has_composite_key: bool = False


FORMS = {
    "events": Form(EVENTS),
    "identity": Form(f"time = '{TIME}', identity = '{STATION}, slot, {TIME}'"),
    "without-time": Form(f"key = '{STATION}'"),
    "changing": Form(f"version = '{TIME}'", f", PRIMARY KEY ({STATION})"),
    "composite-key": Form("", f", PRIMARY KEY ({STATION}, slot)", has_composite_key=True),
    "defaults": Form(
        EVENTS,
        ", fare DECIMAL(4, 2) NOT NULL DEFAULT 1.5, zone VARCHAR DEFAULT 'A'",
        stored={"fare": Decimal("1.50"), "zone": "A"},
    ),
    "renamed": Form(
        f"{EVENTS}, renamed_from = {{'celsius': 'degrees'}}", ", celsius DOUBLE", {"degrees": 20.5}, {"celsius": 20.5}
    ),
    "renamed-and-ignoring": Form(
        f"{EVENTS}, renamed_from = {{'celsius': 'degrees'}}, unknown_fields = 'ignore'",
        ", celsius DOUBLE",
        {"degrees": 20.5, "colour": "red"},
        {"celsius": 20.5},
    ),
}


def as_event(row):
    return load_json(_json(row).encode())


def list_rows():
    return [
        {STATION: station, TIME: MOMENT + timedelta(seconds=slot), "slot": slot, **values, "level": level}
        for slot, (station, values, level) in enumerate(zip(STATIONS, ROWS, ("low", "high", None), strict=True))
    ]


@pytest.mark.parametrize(
    ("way", "prefix"),
    [(name, prefix) for name, way in WAYS.items() for prefix in ("", "north/")[: 1 + way.has_api_key]],
)
@pytest.mark.parametrize("form_name", FORMS)
async def test_all_types_arrive_exactly(way, prefix, form_name, tmp_path):
    form = FORMS[form_name]
    into = Destination(f"{OWN_COLUMNS}, {TYPED_COLUMNS}{form.definitions}", form.options, tmp_path, prefix)
    records = await WAYS[way].send(into, [as_event(row | form.sent) for row in list_rows()])
    expected = []
    for row in list_rows():
        key = f'["{row[STATION]}",{row["slot"]}]' if form.has_composite_key else row[STATION]
        expected += [{"record key": key.encode(), **row, **form.stored}] if row[STATION].startswith(prefix) else []
    rows = into.read(records)
    assert len(rows) == len(expected)
    for row, expected_row in zip(rows, expected, strict=True):
        assert row == expected_row


@pytest.mark.parametrize("way", [name for name, way in WAYS.items() if not way.is_typed])
async def test_an_undeclared_field_is_named(way, tmp_path):
    into = Destination(OWN_COLUMNS, EVENTS, tmp_path)
    records = await WAYS[way].send(into, [as_event({STATION: "north/1", TIME: MOMENT, "slot": 1, "colour": "red"})])
    assert len(records) == WAYS[way].reads_some_fields
    if way.startswith("file"):
        assert into.notes == ("not imported, because the table has no such columns: colour",)
    elif way.startswith("mqtt"):
        assert "unknown field colour" in into.rejected_messages[0].reason
    elif WAYS[way].has_api_key:
        assert "unknown field colour" in into.responses[0].text


REJECTED = object()
SECOND = datetime(2026, 3, 1, 12, tzinfo=UTC)
# For each type: values as JSON, and what they mean.
SPELLINGS = {
    "DOUBLE": {
        '"-2.5"': -2.5,
        '" 7 "': 7.0,
        "1E3": 1000.0,
        "true": 1.0,
        "nan": nan,
        "-inf": -inf,
        '"NaN"': nan,
        "9007199254740993": 9007199254740992.0,
        '""': None,
        '"warm"': REJECTED,
        '"1e999"': REJECTED,
    },
    "INTEGER": {
        '"-7"': -7,
        "7.0": 7,
        '"+7"': 7,
        "true": 1,
        "nan": None,
        "7.5": REJECTED,
        "2147483648": REJECTED,
        '"0x10"': REJECTED,
    },
    "BIGINT": {'"9007199254740993"': 9007199254740993, "9007199254740993": 9007199254740993, "1.5": REJECTED},
    "BOOLEAN": {'"true"': True, '"OFF"': False, "1": True, "0": False, "2": REJECTED, '"maybe"': REJECTED},
    "DECIMAL(6,2)": {
        "19.90": Decimal("19.90"),
        '"19.9"': Decimal("19.90"),
        "-3": Decimal(-3),
        '"1.2e1"': Decimal(12),
        "1.500": Decimal("1.5"),
        "nan": None,
        "1.005": REJECTED,
        "10000": REJECTED,
        "true": REJECTED,
    },
    "VARCHAR": {"7": "7", "1.10": "1.10", "true": "true", '"NA"': "NA", '"007"': "007"},
    "DATE": {'"2026-03-01T00:00:00Z"': date(2026, 3, 1), '"2026-03-01"': date(2026, 3, 1), '"2026-02-30"': REJECTED},
    "UUID": {f'"{AN_UUID.upper()}"': AN_UUID, f'"{UUID(AN_UUID).hex}"': AN_UUID, f'"{AN_UUID[:-1]}g"': REJECTED},
    "TIMESTAMPTZ": {
        "1772366400": SECOND,
        "1772366400.25": SECOND + timedelta(milliseconds=250),
        '"1772366400000"': SECOND,
        "1772366400000001": SECOND + timedelta(microseconds=1),
        '"2026-03-01T13:00:00+01:00"': SECOND,
        '"2026-03-01T12:00:00"': REJECTED,
        "20260301": REJECTED,
        "true": REJECTED,
    },
    "INTEGER[]": {'[1, "2", null]': [1, 2, None], "[1.5]": REJECTED},
}


@pytest.mark.parametrize("way", [name for name, way in WAYS.items() if not way.is_typed])
@pytest.mark.parametrize("sql_type", SPELLINGS)
async def test_a_spelling_means_the_same_alone_and_among_others(way, sql_type, tmp_path):
    into = Destination(f"{OWN_COLUMNS}, v {sql_type}", EVENTS, tmp_path)
    spellings = list(SPELLINGS[sql_type])
    for chosen in (spellings, *([spelling] for spelling in spellings)):
        events = [
            as_event({STATION: "north/1", TIME: MOMENT, "slot": slot}) | {"v": load_json(spelling.encode())}
            for slot, spelling in enumerate(chosen)
        ]
        values = {row["slot"]: row["v"] for row in into.read(await WAYS[way].send(into, events))}
        for slot, spelling in enumerate(chosen):
            value, expected = values.get(slot, REJECTED), SPELLINGS[sql_type][spelling]
            assert value == expected or repr(value) == repr(expected), spelling


TEXTS = ["Cafe\u0301", "Caf\u00e9", "Caf\u00c3\u00a9", " ada ", "ada\u00a0", "\ufeffada", "#Rain", "@ada", "41.0", "NA"]


@pytest.mark.parametrize("way", WAYS)
async def test_no_way_changes_a_text(way, tmp_path):
    columns = f"{OWN_COLUMNS}, room_id VARCHAR, hashtags VARCHAR[], labels MAP(VARCHAR, VARCHAR)"
    into = Destination(columns, EVENTS, tmp_path)
    own = {STATION: "north/1", TIME: MOMENT}
    events = [
        as_event(own | {"slot": slot, "room_id": text, "hashtags": [text, text], "labels": {text: text}})
        for slot, text in enumerate(TEXTS)
    ]
    rows = into.read(await WAYS[way].send(into, events))
    stored = [(row["room_id"], row["hashtags"], dict(row["labels"])) for row in rows]
    assert stored == [(text, [text, text], {text: text}) for text in TEXTS]


@pytest.mark.parametrize("way", [name for name, way in WAYS.items() if not way.is_typed])
async def test_a_number_of_json_is_the_same_id_on_each_way(way, tmp_path):
    into = Destination(f"{OWN_COLUMNS}, room_id VARCHAR", EVENTS, tmp_path)
    event = as_event({STATION: "north/1", TIME: MOMENT, "slot": 1}) | {"room_id": load_json(b"41.0")}
    assert [row["room_id"] for row in into.read(await WAYS[way].send(into, [event]))] == ["41.0"]
