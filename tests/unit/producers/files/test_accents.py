"""Imports keep the spelling of accents, in every format and at any depth, unless they are asked to repair texts."""

import csv
import json

import fastavro
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial import Declaration
from fluvial.producers.convert.privacy import stored_ids
from fluvial.settings import GatewaySettings, Settings
from fluvial.stream_apps.plan.graph import Catalog
from support.commands import Commands, environment
from support.table_producers import import_file, read_back

COMPOSED, DECOMPOSED = "Caf\u00e9", "Cafe\u0301"
SQL = f"""CREATE TABLE t (
    room VARCHAR NOT NULL, kind ENUM('{COMPOSED}', '{DECOMPOSED}'), names VARCHAR[], place STRUCT(name VARCHAR),
    labels MAP(VARCHAR, VARCHAR), day DATE, raw JSON) WITH (key = 'room')"""


def describe_room(text):
    return {"room": text, "kind": text, "names": [text, None], "place": {"name": text}, "labels": {text: text}}


def write_file(path, row):
    texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in row.items()}
    if path.suffix == ".csv":
        with path.open("w", encoding="utf-8", newline="") as file:
            csv.writer(file).writerows([texts, texts.values()])
    elif path.suffix == ".json":
        path.write_text(json.dumps(row))
    elif path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist([texts | {"names": row["names"]}]), path)
    elif path.suffix == ".avro":
        schema = {"type": "record", "name": "r", "fields": [{"name": name, "type": "string"} for name in row]}
        with path.open("wb") as file:
            fastavro.writer(file, schema, [texts])
    else:
        rows = ("".join(f"<td>{cell}</td>" for cell in cells) for cells in (texts, texts.values()))
        path.write_text(f"<html><table><tr>{'</tr><tr>'.join(rows)}</tr></table></html>", encoding="utf-8")


@pytest.mark.parametrize("suffix", ["csv", "json", "parquet", "avro", "html"])
def test_texts_keep_their_spelling(tmp_path, suffix):
    table = Catalog([Declaration.from_sql(SQL)]).tables["t"]
    raw = f'["{DECOMPOSED}"]'
    path = tmp_path / f"rooms.{suffix}"
    write_file(path, describe_room(DECOMPOSED) | {"day": "1 fe\u0301vrier 2026", "raw": raw})
    events = import_file(table, path)
    assert not events.rejected
    [row] = read_back(table, events)
    assert (str(row.pop("day")), row.pop("raw")) == ("2026-02-01", raw)
    assert row | {"labels": dict(row["labels"])} == describe_room(DECOMPOSED)
    assert events.keys.tolist() == [DECOMPOSED.encode()]


@pytest.mark.parametrize(("in_file", "typed"), [(DECOMPOSED, COMPOSED), (COMPOSED, DECOMPOSED)])
@pytest.mark.parametrize("suffix", ["csv", "json"])
def test_names_of_columns_match_in_either_spelling_and_become_repaired_metrics(tmp_path, suffix, in_file, typed):
    path = tmp_path / f"{DECOMPOSED}.{suffix}"
    write_file(path, {"event_time": "2026-03-01T10:00:00Z", in_file: "1.5", f"{in_file} site": in_file})
    options = ["--map", "sensor_id=@file", "--map", f"site={typed} site", "--melt", typed, "--repair-text", "--dry-run"]
    printed = Commands(environment(Settings()), tmp_path).run("import", "iot.readings", path.name, *options)
    assert printed.out.count(COMPOSED) >= 3
    assert DECOMPOSED not in printed.out.replace(path.name, "")


@pytest.mark.parametrize(("written", "repaired"), [(f'"{DECOMPOSED}"', COMPOSED), ("41.0", "41")])
def test_key_that_resembles_another_is_reported_and_can_be_repaired(written, repaired, tmp_path):
    (tmp_path / "views.sql").write_text("CREATE TABLE t (room_id VARCHAR PRIMARY KEY)")
    (tmp_path / "rooms.ndjson").write_text(f'{{"room_id": {written}}}')
    commands = Commands(environment(Settings(), FLUVIAL_WORKER__DECLARATIONS="views.sql"), tmp_path)
    printed = commands.run("import", "t", "rooms.ndjson", "--dry-run").out
    assert printed.splitlines()[1].split()[0] == written.strip('"')
    assert "add --repair-text" in printed
    printed = commands.run("import", "t", "rooms.ndjson", "--dry-run", "--repair-text").out
    assert printed.splitlines()[1].split()[0] == repaired
    assert "--repair-text" not in printed


def test_erasure_finds_an_id_in_either_spelling():
    for typed in (COMPOSED, DECOMPOSED):
        assert set(stored_ids(GatewaySettings(), "room", typed)) == {COMPOSED, DECOMPOSED}
