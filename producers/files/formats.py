"""Opens the files of an import: it detects each file's format by its content, and returns the reader of that format.

Tables (CSV, spreadsheets, HTML) have fixed columns. The `RECORD_FORMATS` have nested records, whose lists ``--explode`` can turn
into rows.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from fluvial.producers.convert.named_fields import RowBuilder
from fluvial.producers.convert.values import DecimalSeparator
from fluvial.producers.files.avro_file import read_avro
from fluvial.producers.files.csv_file import CsvFile
from fluvial.producers.files.derived_columns import PathColumns, TimeColumns
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.json_file import JsonRecords
from fluvial.producers.files.parquet_file import ParquetFile, read_arrow_records, read_parquet_records
from fluvial.producers.files.record_file import RecordFile
from fluvial.producers.files.sensor_columns import SensorColumns
from fluvial.producers.files.source_files import ImportFileError, SourceFile
from fluvial.producers.files.table_columns import match_columns
from fluvial.producers.files.text_files import TextBlockReader, require_unicode

Format = Literal["csv", "ndjson", "parquet", "spreadsheet", "avro", "arrow", "line-protocol", "html", "senml"]
RECORD_FORMATS = ("ndjson", "avro", "parquet", "arrow")

_SAMPLE_BYTES = 1 << 16
_MARKS: dict[bytes, Format] = {
    rb"PAR1(?![ -~\t\r\n]{4})": "parquet",  # a CSV file can begin with a column PAR1
    b"Obj\x01": "avro",
    b"ARROW1\x00": "arrow",
    b"PK\x03\x04": "spreadsheet",  # other ZIP files have been unpacked
    b"\xd0\xcf\x11\xe0": "spreadsheet",
}
_UNSUPPORTED = {
    b"SQLite format 3": ("an SQLite database", "export a table: sqlite3 -header -csv FILE 'SELECT * FROM TABLE'"),
    b"Rar!\x1a\x07": ("a RAR archive", "unpack it, and import its files"),
    b"\xff\x06\x00\x00sNaPpY": ("compressed with Snappy", "unpack it"),
    b"\x1f\x9d": ("compressed with Unix compress", "unpack it: gzip -d FILE"),
    b"\x89HDF": ("an HDF5 or NetCDF file", "export it as Parquet or CSV"),
    b"CDF\x01": ("a NetCDF file", "export it as Parquet or CSV"),
    b"CDF\x02": ("a NetCDF file", "export it as Parquet or CSV"),
    b"%PDF-": ("a PDF document", "export its data as CSV"),
}
_JSON = re.compile(rb'\s*(\{\s*["}]|\[\s*(\{|\[|\]\s*$))')
_JSON_LINE = re.compile(rb'(?m)^\s*\{\s*"')
_SCRIPT = re.compile(rb'\s*[A-Za-z_$][\w$. ]*[=(]\s*(?=\[\s*\{|\{\s*")')
# pandas writes {"time": {"0": …}, "value": {"0": …}} or {"columns": […], "index": […], "data": […]}. Others write [[…], […]].
_TABLE_IN_JSON = re.compile(
    rb'(?!.*\}\s*\n\s*\{)\s*(\{\s*"([^"]*"\s*:\s*\{\s*"\d+"|columns"\s*:\s*\[)|\[\s*\[\s*[^\s{])'
)
_MARKUP = re.compile(rb"\s*<(\?xml|!doctype|!--|html|head|body|meta|style|table|div)\b", re.IGNORECASE)
_CONTROL_CHARACTER = re.compile(rb"[\x01-\x08\x0e-\x19]")


@dataclass(frozen=True, slots=True)
class FileOptions:
    """The options that say how the files of an import are read. An option that is None is detected.

    Attributes:
        kind: the format.
        delimiter: the separator of cells in CSV.
        encoding: the encoding of a text file that has no byte-order mark.
        header_line: the line of the column names in a table, from 1.
        sheet: the sheet of a spreadsheet.
        decimal: the decimal separator of numbers in the texts of a spreadsheet.
        explode: paths of lists whose items are the rows, outer lists first. Lists side by side are separated by commas.
        time_columns: ``FIRST..LAST``, the columns whose names are times.
        text_columns: the columns that a table stores as texts. In them, a cell such as L is a value and no unit.
        sensor_columns: ``A,B``, the sensors with which the names of columns begin or end.
        point_rows: builds a table's row for each point of line protocol. Without it, points become sensor readings.
    """

    kind: Format | None = None
    delimiter: str | None = None
    encoding: str | None = None
    header_line: int | None = None
    sheet: str | None = None
    decimal: DecimalSeparator | None = None
    explode: tuple[str, ...] = ()
    time_columns: str | None = None
    sensor_columns: str | None = None
    point_rows: RowBuilder | None = None
    text_columns: tuple[str, ...] = ()


def open_sources(files: Sequence[InputFile], options: FileOptions) -> list[SourceFile]:
    """Return a reader for each file, with derived columns such as ``@file`` and those that the options ask for.

    Raises:
        ImportFileError: a file has a format that cannot be read, or the options do not fit it.
    """
    sources = [open_reader(file, options) for file in files]
    for source in (source for source in sources if isinstance(source, CsvFile)):
        text_columns = [*options.text_columns, *match_columns(options.text_columns, [source]).values()]
        if source.has_units_only_in(text_columns):
            source.read_lines_of_units()
    if options.time_columns is not None:
        sources = [TimeColumns(source, options.time_columns) for source in sources]
    if options.sensor_columns is not None:
        sources = [SensorColumns(source, options.sensor_columns.split(",")) for source in sources]
    return [PathColumns(source) for source in sources]


def open_reader(file: InputFile, options: FileOptions) -> SourceFile:
    """Return the reader of a file's format.

    Raises:
        ImportFileError: the format cannot be read, or the options do not fit it.
    """
    kind = options.kind or detect_format(file, options.encoding)
    if options.explode and kind in ("csv", "spreadsheet", "html"):
        raise ImportFileError(
            f"--explode: {file.path} is a table without lists", hint="use --melt for several measures in a line"
        )
    if kind == "parquet" and not options.explode:
        return ParquetFile(file)
    if kind in RECORD_FORMATS:
        return open_records(file, replace(options, kind=kind))
    if kind == "spreadsheet":
        from fluvial.producers.files.spreadsheet import open_spreadsheet  # other formats don't need the library

        return open_spreadsheet(file, options.sheet, header_line=options.header_line, decimal=options.decimal)
    return _open_text(file, kind, options)


def open_records(file: InputFile, options: FileOptions) -> RecordFile:
    """Return the records of a file in one of the `RECORD_FORMATS`."""
    kind = options.kind or detect_format(file, options.encoding)
    if kind == "ndjson":
        records = JsonRecords(file, _check_text(file, options))
        if not options.explode and _TABLE_IN_JSON.match(_text_sample(file, options.encoding)):
            raise ImportFileError(
                f"{file.path} has a whole table in one JSON value",
                hint='save it as CSV, or with an object for each row; in pandas, use to_json(orient="records")',
            )
        return RecordFile(file, records, records.notes, options.explode)
    read = {"parquet": read_parquet_records, "arrow": read_arrow_records, "avro": read_avro}[kind]
    return RecordFile(file, partial(read, file), exploded=options.explode)


def _check_text(file: InputFile, options: FileOptions) -> str | None:
    """Return the encoding that the user has given. Without one, the text must be Unicode."""
    if options.encoding is None:
        require_unicode(file)
    return options.encoding


def _open_text(file: InputFile, kind: Format, options: FileOptions) -> SourceFile:
    encoding = _check_text(file, options)
    notes: list[str] = []
    if kind == "line-protocol":
        from fluvial.producers.files.line_protocol import read_line_protocol, text_field_notes  # loads the gateway

        if options.point_rows is None:
            notes.append("line protocol: each numeric field is counted as a line")
            notes += text_field_notes(_text_sample(file, encoding))
        points = RecordFile(file, partial(read_line_protocol, file, encoding, options.point_rows), notes)
        points.has_parts = True
        return points
    if kind == "senml":
        from fluvial.producers.files.senml_file import read_senml  # loads the gateway

        notes.append("SenML: base names, times and values are applied; --format ndjson reads the plain records")
        return RecordFile(file, partial(read_senml, file, encoding), notes)
    if kind == "html":
        from fluvial.producers.files.spreadsheet import open_html_table

        return open_html_table(file, encoding, options.header_line)
    return CsvFile(
        file,
        options.delimiter,
        default_delimiter="\t" if file.plain_name.suffix.lower() == ".tsv" else ",",
        encoding=encoding,
        header_line=options.header_line,
    )


def detect_format(file: InputFile, encoding: str | None = None) -> Format:
    """Return the format of a file by its content. Any other text is CSV.

    Raises:
        ImportFileError: the format cannot be read.
    """
    beginning = file.beginning(16)
    for mark, kind in _MARKS.items():
        if re.match(mark, beginning):
            return kind
    for mark, (description, hint) in _UNSUPPORTED.items():
        if beginning.startswith(mark):
            raise ImportFileError(f"{file.path} is {description}, which cannot be imported", hint=hint)
    text = _text_sample(file, encoding) or file.beginning(_SAMPLE_BYTES)
    if 50 * len(_CONTROL_CHARACTER.findall(text)) > len(text):
        raise ImportFileError(
            f"{file.path} is a binary file of an unknown format",
            hint="export it as CSV, JSON, Parquet or Avro; in a folder or archive, select files with --member '*.csv'",
        )
    if re.search(rb'"(bn|bt|n)"\s*:', text):
        from fluvial.producers.files.senml_file import is_senml

        if is_senml(text):
            return "senml"
    if script := _SCRIPT.match(text):
        raise ImportFileError(
            f"{file.path} is JavaScript, not JSON",
            hint=f"remove `{script[0].decode().strip()}` from its start, and any `;` or `)` from its end",
        )
    # The first line of NDJSON may be broken.
    if _JSON.match(text) or 2 * len(_JSON_LINE.findall(text)) >= max(text.count(b"\n"), 1):
        return "ndjson"
    if _MARKUP.match(text):
        return "html"
    if re.search(rb" [^ ,=\n]+=", text):
        from fluvial.producers.files.line_protocol import is_line_protocol

        if is_line_protocol(text):
            return "line-protocol"
    return (
        "ndjson"
        if file.plain_name.suffix.lower() in (".json", ".jsonl", ".ndjson") and (b"{" in text or not text.strip())
        else "csv"
    )


def _text_sample(file: InputFile, encoding: str | None) -> bytes:
    return next(iter(TextBlockReader(file, _SAMPLE_BYTES, encoding)), b"")
