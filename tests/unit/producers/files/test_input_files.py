"""Compressions, archives, folders and formats are recognised by their content."""

import bz2
import gzip
import io
import json
import lzma
import os
import tarfile
import zipfile
from collections.abc import Callable, Iterator, Mapping
from compression import zstd
from contextlib import ExitStack
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from unittest import mock

import fastavro
import lz4.frame
import py7zr
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet as pq
import pytest

from fluvial.operations.imports.importing import rejected_path
from fluvial.producers.files import record_file
from fluvial.producers.files.input_files import input_files
from support.import_command import T0, T1, ImportCommand

HEADER = "sensor_id,metric,event_time,value\n"
FIRST, SECOND = f"{HEADER}a,t,{T0},21.3\n".encode(), f"{HEADER}b,t,{T1},18\n".encode()
BOTH = FIRST + SECOND.removeprefix(HEADER.encode())
READINGS = [("a", "t", T0[:16], 21.3), ("b", "t", T1[:16], 18)]
TIMES = [datetime(2024, 5, 1, 10, minute, tzinfo=UTC) for minute in (0, 1)]
TABLE = pa.table(
    {"sensor_id": ["a", "b"], "metric": ["t", "t"], "event_time": TIMES, "value": pa.array([21.3, 18], pa.float32())}
)


def zstd_with_long_window(content: bytes) -> bytes:
    parameter = zstd.CompressionParameter
    stream = zstd.ZstdCompressor(options={parameter.window_log: 28, parameter.hash_log: 10, parameter.chain_log: 10})
    return stream.compress(content) + stream.flush()


COMPRESSIONS = [gzip.compress, bz2.compress, lzma.compress, lz4.frame.compress, zstd_with_long_window]


def zip_of(members: Mapping[str, bytes]) -> bytes:
    stream = io.BytesIO()
    with zipfile.ZipFile(stream, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in members.items():
            archive.writestr(name, content)
    return stream.getvalue()


def tar_of(members: Mapping[str, bytes]) -> bytes:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w:gz") as archive:
        for name, content in members.items():
            entry = tarfile.TarInfo(f"./{name}")
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))
    return stream.getvalue()


def seven_zip_of(members: Mapping[str, bytes]) -> bytes:
    stream = io.BytesIO()
    with py7zr.SevenZipFile(stream, "w", filters=[{"id": py7zr.FILTER_LZMA2, "preset": 0}]) as archive:
        for name, content in members.items():
            archive.writestr(content, name)
    return stream.getvalue()


def written(write: Callable[[io.BytesIO], object]) -> bytes:
    stream = io.BytesIO()
    write(stream)
    return stream.getvalue()


def avro_of(records: list[dict[str, object]], value_type: object = "float") -> bytes:
    fields = [
        {"name": "sensor_id", "type": "string"},
        {"name": "metric", "type": {"type": "enum", "name": "Metric", "symbols": ["t"]}},
        {"name": "event_time", "type": {"type": "long", "logicalType": "timestamp-micros"}},
        {"name": "value", "type": ["null", value_type]},
    ]
    schema = {"type": "record", "name": "Reading", "fields": fields}
    return written(lambda stream: fastavro.writer(stream, schema, records, codec="snappy", sync_interval=1))


@pytest.mark.parametrize("compress", COMPRESSIONS)
def test_all_streams_of_a_compressed_file_are_read(command: ImportCommand, compress: Callable[[bytes], bytes]) -> None:
    Path("export").write_bytes(compress(BOTH[:50]) + compress(BOTH[50:]))
    assert command.readings("export") == READINGS


@pytest.mark.parametrize("compress", COMPRESSIONS)
def test_truncated_compressed_file_is_reported(command: ImportCommand, compress: Callable[[bytes], bytes]) -> None:
    Path("export").write_bytes(compress(BOTH) + compress(BOTH)[:-20])
    assert set(command.readings("export")) == set(READINGS)
    assert "the compressed file is damaged from here on" in command.output


@pytest.mark.parametrize("pack", [zip_of, tar_of, seven_zip_of])
def test_all_data_files_of_an_archive_are_read(
    command: ImportCommand, pack: Callable[[Mapping[str, bytes]], bytes]
) -> None:
    members = {"x/a.csv": FIRST, "x/b.zip": zip_of({"b.csv.gz": gzip.compress(SECOND)}), "README.txt": b"About\n"}
    Path("export").write_bytes(pack({**members, "__MACOSX/x/._a.csv": b"\0\5\x16\7"}))
    assert command.readings("export") == READINGS
    assert command.readings("export", "--member", "a.*") == READINGS[:1]
    assert "its files are x/a.csv, x/b.zip/b.csv.gz" in command.error("export", "--member", "c.*").hint
    paths = [rejected_path(file, None).name for file in input_files([Path("export")])]
    assert paths == ["export.x.a.csv.rejected.ndjson", "export.x.b.zip.b.csv.gz.rejected.ndjson"]


@pytest.mark.parametrize("pack", [zip_of, tar_of, seven_zip_of])
def test_truncated_archive_is_refused(command: ImportCommand, pack: Callable[[Mapping[str, bytes]], bytes]) -> None:
    Path("export").write_bytes(pack({"a.csv": FIRST, "b.csv": SECOND})[:-12])
    assert "the archive cannot be read" in command.error("export").message


def test_archive_with_a_password_is_refused(command: ImportCommand) -> None:
    with py7zr.SevenZipFile("export", "w", password="secret") as archive:
        archive.writestr(FIRST, "a.csv")
    error = command.error("export")
    assert (error.message, error.hint) == ("export has a password", "unpack it, and import its files")


def test_folder_names_are_columns(command: ImportCommand) -> None:
    pq.write_to_dataset(TABLE.set_column(0, "sensor_id", [["a/1", "b"]]), "export", ["sensor_id", "metric"])
    Path("export/_SUCCESS").touch()
    Path("export/.part.crc").write_bytes(b"crc\0")
    expected = [("a/1", *READINGS[0][1:]), READINGS[1]]
    assert command.readings("export") == expected
    assert command.readings(*map(str, Path("export").rglob("*.parquet"))) == expected
    Path("export/_delta_log").mkdir()
    Path("export/_delta_log/0.json").write_text("{}")
    assert "also hold deleted and replaced rows" in command.error("export").message


FORMATS = {
    "csv": BOTH,
    "tsv": BOTH.replace(b",", b"\t"),
    "ndjson": "\n".join(
        json.dumps({"sensor_id": s, "metric": m, "event_time": f"{at}Z", "value": v}) for s, m, at, v in READINGS
    ).encode(),
    "parquet": written(lambda stream: pq.write_table(TABLE, stream)),
    "arrow": written(lambda stream: pyarrow.feather.write_feather(TABLE, stream)),
    "avro": avro_of(TABLE.to_pylist()),
    "avro with decimals": avro_of(
        [row | {"value": Decimal(f"{row['value']:.1f}")} for row in TABLE.to_pylist()],
        {"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 1},
    ),
    "html": (
        "<html><table><tr><td>Logo</table><table><tr><th>sensor_id<th>metric<th>event_time<th><b>value</b>"
        f"<tr><td>a<td rowspan=2>t<td>{T0}<td>21.3<tr><td>b<td>{T1}<td>18&nbsp;</table>"
    ).encode(),
}


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
@pytest.mark.parametrize("kind", FORMATS)
def test_format_is_detected_whatever_the_suffix(
    command: ImportCommand, kind: str, compress: Callable[[bytes], bytes]
) -> None:
    Path("export.xls").write_bytes(compress(FORMATS[kind]))
    assert command.readings("export.xls") == READINGS


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[bytes], None]]:
    """Return a function that makes standard input a pipe with some bytes, in which nobody can seek."""
    with ExitStack() as files:

        def fill(content: bytes) -> None:
            reading_end, writing_end = os.pipe()
            with open(writing_end, "wb") as file:
                file.write(content)
            monkeypatch.setattr("sys.stdin", files.enter_context(open(reading_end)))

        yield fill


@pytest.mark.parametrize("pack", [bytes, gzip.compress, lambda content: zip_of({"a": content})])
@pytest.mark.parametrize("kind", FORMATS)
def test_standard_input_has_any_format(
    command: ImportCommand, pipe: Callable[[bytes], None], kind: str, pack: Callable[[bytes], bytes]
) -> None:
    pipe(pack(FORMATS[kind]))
    assert command.readings("-") == READINGS
    assert "standard input: 2 lines" in command.output


@pytest.mark.parametrize(
    ("content", "arguments", "message"),
    [
        (b"", "-", "standard input is empty"),
        (BOTH, "- -", "standard input can only be read once"),
        (BOTH, "- --format parquet", "standard input is not a Parquet file"),
        (BOTH, "- --map sensor_id=@file", "standard input has no column @file"),
        (BOTH, "- --map sensor_id=@folder", "standard input has no column @folder"),
        (zip_of({"a.csv": BOTH}), "- --member b.csv", "standard input has no file that matches"),
        (FORMATS["parquet"][:-9], "-", "standard input is not a Parquet file"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_errors_name_standard_input(
    command: ImportCommand, pipe: Callable[[bytes], None], content: bytes, arguments: str, message: str
) -> None:
    pipe(content)
    assert message in command.error(*arguments.split()).message


def test_a_terminal_is_not_read(command: ImportCommand, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdin", mock.Mock(isatty=lambda: True))
    assert command.error("-").message == "nothing is piped into standard input"


def test_standard_input_beside_a_file_that_is_called_dash(
    command: ImportCommand, pipe: Callable[[bytes], None]
) -> None:
    Path("-").write_bytes(FIRST)
    pipe(SECOND)
    assert command.readings("./-", "-") == READINGS
    pipe(tar_of({"x/a.csv": FIRST, "b.csv": SECOND}))
    paths = [rejected_path(file, None) for file in input_files([Path("-")])]
    assert paths == [Path("stdin.b.csv.rejected.ndjson"), Path("stdin.x.a.csv.rejected.ndjson")]


def test_standard_input_keeps_the_lines_that_earlier_imports_have_rejected(
    tmp_path: Path, pipe: Callable[[bytes], None]
) -> None:
    for name in ("stdin", "stdin-2"):
        (tmp_path / f"{name}.rejected.ndjson").touch()
    pipe(FIRST)
    [file] = input_files([Path("-")])
    assert rejected_path(file, tmp_path) == tmp_path / "stdin-3.rejected.ndjson"


def test_truncated_avro_file_is_read_up_to_the_damage(command: ImportCommand) -> None:
    Path("export").write_bytes(FORMATS["avro"][:-25])
    assert command.readings("export") == READINGS[:1]
    assert "line 2: the file is damaged from here on" in command.output


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"SQLite format 3\0", "is an SQLite database"),
        (bytes(range(256)), "is a binary file of an unknown format"),
        (b"<?xml version='1.0'?><readings/>", "is XML or HTML without a table"),
        (b"Obj\x01nonsense", "is not an Avro file"),
    ],
)
def test_other_formats_are_named(command: ImportCommand, content: bytes, message: str) -> None:
    Path("export.csv").write_bytes(content)
    assert message in command.error("export.csv").message


@pytest.mark.parametrize("block", [16, 1 << 20])
def test_line_protocol_gives_the_readings_of_the_gateway(
    command: ImportCommand, monkeypatch: pytest.MonkeyPatch, block: int
) -> None:
    monkeypatch.setattr(record_file, "BLOCK_BYTES", block)
    Path("export.txt").write_text(
        "# DDL\nCREATE DATABASE home WITH NAME autogen\n"
        'climate,device=r1 temp=20.5,hum=41i,note="ok" 1714557600000000000\n'
        "climate,device=r1,floor=2 temp=20.7 1714557660\n"
        "climate,device=r1 temp=1\n"
        "climate,device=r1 temp="
    )
    assert command.readings("export.txt") == [
        ("r1", "climate.hum", T0[:16], 41),
        ("r1", "climate.temp", T0[:16], 20.5),
        ("r1/floor=2", "climate.temp", T1[:16], 20.7),
    ]
    assert "text fields are not imported, since readings are numbers: climate.note" in command.output
    assert "line 5: the point has no time" in command.output
    assert "line 6: unable to parse" in command.output


@pytest.mark.parametrize(
    ("text", "encoding"), [("北京", "gb18030"), ("東京", "cp932"), ("Москва", "cp1251"), ("Łódź", "cp1250")]
)
def test_unknown_encoding_is_reported_with_a_sample_of_each_candidate(
    command: ImportCommand, text: str, encoding: str
) -> None:
    Path("f.csv").write_bytes(f"{HEADER}{text},t,{T0},1\n{text},t,{T1},1\n".encode(encoding))
    assert f"--encoding {encoding:<9} {text} " in command.error("f.csv").hint
