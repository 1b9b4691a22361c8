"""An import exits with 0 only if it has read every row of its input."""

import csv
import gzip
import io
import json
import random
import tarfile
import zipfile
from compression import zstd

import fastavro
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fluvial.settings import Settings
from support.commands import Commands, environment

SQL = """CREATE TABLE grades (student VARCHAR PRIMARY KEY, grade VARCHAR, seen VARCHAR);
CREATE TABLE points (student VARCHAR PRIMARY KEY, grade INTEGER);"""
ROWS = [{"student": f"s{number * 7919 % 10007}", "grade": number} for number in range(3_000)]
CSV = ("student,grade\n" + "".join(f"{row['student']},{row['grade']}\n" for row in ROWS)).encode()


@pytest.fixture
def try_import(tmp_path):
    (tmp_path / "views.sql").write_text(SQL)
    commands = Commands(environment(Settings(), FLUVIAL_WORKER__DECLARATIONS="views.sql"), tmp_path)

    def run(table, content, code):
        if content is not None:
            (tmp_path / "data").write_bytes(content)
        printed = commands.run("import", table, "data", "--dry-run", code=code)
        return printed.out + printed.err

    return run


def write(writer):
    stream = io.BytesIO()
    writer(stream)
    return stream.getvalue()


def write_avro(stream):
    fields = [{"name": "student", "type": "string"}, {"name": "grade", "type": "int"}]
    fastavro.writer(stream, {"type": "record", "name": "r", "fields": fields}, ROWS, sync_interval=1_000)


def write_zip(*names):
    with zipfile.ZipFile(stream := io.BytesIO(), "w") as archive:
        for name in names:
            archive.writestr(name, CSV)
    return stream.getvalue()


def write_tar(*members):
    with tarfile.open(fileobj=(stream := io.BytesIO()), mode="w") as archive:
        for name, member_type in members:
            entry = tarfile.TarInfo(name)
            entry.type, entry.size = member_type, len(CSV) * (member_type == tarfile.REGTYPE)
            archive.addfile(entry, io.BytesIO(CSV))
    return stream.getvalue()


# The content, and the exit code of its first part.
FILES = {
    "gzip": (gzip.compress(CSV), 3),
    "zstd": (b"".join(map(zstd.compress, (CSV[:1_000], CSV[1_000:]))), 3),
    "json lines": ("\n".join(map(json.dumps, ROWS)).encode(), 3),
    "json array": (json.dumps(ROWS).encode(), 3),
    "avro": (write(write_avro), 3),
    "parquet": (write(lambda stream: pq.write_table(pa.Table.from_pylist(ROWS), stream)), 1),
    "zip": (write_zip("a.csv", "b.csv"), 1),
    "tar": (write_tar(("a.csv", tarfile.REGTYPE)), 1),
}


@pytest.mark.parametrize("name", FILES)
def test_cut_file_is_no_success(name, try_import):
    content, code = FILES[name]
    assert "3,000 events, 0 lines rejected" in try_import("points", content, 0)
    try_import("points", content[: len(content) // 2], code)


def test_array_that_is_cut_between_its_items_is_no_success(try_import):
    for end in (b"", b",", b", "):
        try_import("points", json.dumps(ROWS[:3]).encode().removesuffix(b"]") + end, 3)


def test_tar_that_is_cut_between_its_members_is_no_success(try_import):
    content = write_tar(("a.csv", tarfile.REGTYPE), ("b.csv", tarfile.REGTYPE))
    for extra in (0, 100):
        try_import("points", content[: content.index(b"b.csv") + extra], 1)


def test_exit_code_tells_some_rejected_lines_from_all(try_import):
    assert "part of the input is left out" in try_import("points", b"student,grade\na,1\nb,1.5\n", 3)
    try_import("points", b"student,grade\nb,1.5\n", 1)


def test_only_descriptions_and_markers_in_an_archive_are_skipped(try_import):
    data = ("notices.csv", "licenses.csv", "readme_clicks.csv", "_started.csv")
    printed = try_import("points", write_zip(*data, "README", "LICENSE.txt", "_SUCCESS", ".DS_Store"), 0)
    assert printed.count("3,000 events, ") == len(data)


@pytest.mark.parametrize(
    ("second", "reason"),
    [(("a.csv", tarfile.REGTYPE), "2 files with the name a.csv"), (("b.csv", tarfile.LNKTYPE), "it is a link")],
)
def test_member_that_cannot_be_read_stops_the_import(second, reason, try_import):
    assert reason in try_import("points", write_tar(("a.csv", tarfile.REGTYPE), second), 1)


@pytest.mark.parametrize("target", ["..", "nowhere.csv"])
def test_link_that_is_not_followed_stops_the_import(target, try_import, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "a.csv").write_bytes(CSV)
    (tmp_path / "data" / "more").symlink_to(target)
    assert "data/more is a link" in try_import("points", None, 1)


@pytest.mark.parametrize(("row", "code"), [("ada,absent", 3), ("ada,L", 3), (",%", 0), ("-,[points]", 0)])
def test_row_that_does_not_fit_is_skipped_only_if_it_has_units(row, code, try_import):
    assert ", 2 events" in try_import("points", f"student,grade\n{row}\nbob,17\ncy,12\n".encode(), code)


def test_every_row_of_texts_is_imported_unless_the_import_stops(try_import):
    draw = random.Random(0)
    words = ["absent", "L", "m", "kg", "[none]", "date", "Time", "-", "", "17", "3.5", "2026-03-01", "10:30"]
    for _ in range(60):
        names = draw.sample(["ada", "Bob", "7", "x-1", "NA", "-", "2026", "date"], draw.randint(1, 6))
        rows = [[name, draw.choice(words), draw.choice(words)] for name in names]
        text = io.StringIO()
        csv.writer(text).writerows([["student", "grade", "seen"], *rows])
        printed = try_import("grades", text.getvalue().encode(), None)
        is_whole = f", {len(rows)} event" in printed and "not imported" not in printed
        assert is_whole or "Error: " in printed, text.getvalue()


def test_file_without_any_column_of_the_table_is_refused(try_import, tmp_path):
    (tmp_path / "views.sql").write_text("CREATE TABLE notes (text VARCHAR, size INTEGER);")
    assert "has none of the columns" in try_import("notes", CSV, 1)
