"""Suggests an import command for files whose columns the user has not mapped to the fields of sensor readings.

A reading needs a sensor, a time, a metric and a value. The columns are classified into measures and labels as for
`fluvial infer`. A "long" file has one column with the metric and one with the value (``--map``). Any other has a column for each
metric (``--melt``). A "shape" is a set of options that divides the file into rows, such as ``--explode``. Each suggestion is
tried on the first rows with the checks of an import.
"""

import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from datetime import UTC
from itertools import islice

from fluvial.producers.convert.times import parse_zone
from fluvial.producers.convert.units import known_unit, shared_unit
from fluvial.producers.files import column_names as names
from fluvial.producers.files.checks import DataCheck, check_beginnings
from fluvial.producers.files.column_names import has_name, is_code_name, names_sensor
from fluvial.producers.files.conflicts import MergedSeriesError
from fluvial.producers.files.derived_columns import VALUE as CELL
from fluvial.producers.files.derived_columns import DerivedFile
from fluvial.producers.files.events import build_events
from fluvial.producers.files.formats import FileOptions, open_records, open_sources
from fluvial.producers.files.import_plan import EVENT_TIME, METRIC, SENSOR_ID, UNIT, VALUE, ImportPlan, ImportRequest
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.source_files import Chunk, ImportFileError, MeltedColumn, SourceFile, list_names
from fluvial.producers.inference.columns import SampledColumn
from fluvial.producers.inference.files.lists import reshaping_options
from fluvial.producers.inference.files.tables import FileContent, describe_content
from fluvial.producers.inference.files.times import UNKNOWN_ZONE
from fluvial.producers.inference.labels import choose_record_key, choose_series, divides, is_row_number, list_labels

# With these limits, a suggestion for a large import takes seconds.
MAX_FILES, MAX_CHUNKS = 20, 2
_LIST_OF_READINGS = re.compile("(?i)value|reading|data|measure|sample|point|record|series")

MakePlan = Callable[[ImportRequest, Sequence[SourceFile]], ImportPlan]


class _Beginning(DerivedFile):
    """A file that ends after its first chunks."""

    def available(self) -> list[str]:
        return self._source.available()

    def chunks(self, columns: Sequence[str], melted: Sequence[MeltedColumn]) -> Iterator[Chunk]:
        return islice(self._source.chunks(columns, melted), MAX_CHUNKS)


def suggest_readings(
    command: Sequence[str],
    files: Sequence[InputFile],
    options: FileOptions,
    request: ImportRequest,
    make_plan: MakePlan,
) -> str:
    """Return a hint with a complete command and what to check about it. Without one, return what is unclear, or "".

    ``command``, ``options`` and ``request`` are what the user has given, which includes no mapping.

    Raises:
        ImportFileError: the files have a problem that no mapping solves.
    """
    if request.drop_flags:  # an inference would take the flags for decimals
        return ""
    files = files[:: -(-len(files) // MAX_FILES)]
    unclear: list[str] = []
    for shape in _list_shapes(files[0], options):
        sources = [_Beginning(source, ()) for source in open_sources(files, shape)]
        content = describe_content(sources, request)
        unclear += content.notes
        if (mapped := _map_columns(content, sources, shape)) is None:
            continue
        mapped, notes = _try_out(mapped, sources, make_plan)
        assert content.time is not None
        zone = content.time.zone
        arguments = [*(_list_shape_options(shape) if shape != options else ()), *_list_options(mapped, request)]
        arguments += [] if zone is None else [f"--timezone={zone}"] if zone[0] in "+-" else ["--timezone", zone]
        notes = [content.time.assumption, *content.notes, *notes, _describe_omissions(content, mapped)]
        if mapped.decimal == "," and request.decimal is None:
            notes.append("If the commas in the numbers precede quality flags, replace --decimal , with --drop-flags.")
        return _format_lines(
            "check this suggestion:", "", shlex.join([*command, *arguments, "--dry-run"]), *filter(None, notes)
        )
    return _format_lines(*dict.fromkeys(unclear))


def _list_shapes(file: InputFile, options: FileOptions) -> list[FileOptions]:
    """Return the ways to divide a file into rows, the likeliest first.

    If a file has several records, they are more likely the readings than a list in them, such as the gateways that received
    a message, unless that list is named after readings.
    """
    shapes = reshaping_options(file, options)
    if not any(shape.explode for shape in shapes) or len(list(islice(open_records(file, options).records(), 2))) < 2:
        return [*shapes, options]
    named = [shape for shape in shapes if _LIST_OF_READINGS.search(shape.explode[-1])]
    return [*named, options, *(shape for shape in shapes if shape not in named)]


def _map_columns(content: FileContent, sources: Sequence[SourceFile], shape: FileOptions) -> ImportRequest | None:
    """Return the request that makes readings of the rows, or None if they lack a time or a measure."""
    time = content.time
    labels = list_labels(content.columns)
    label_paths = {label.path for label in labels if label.is_numeric}
    measures = [column.path for column in content.columns if column.path not in label_paths and _is_measure(column)]
    exploded = shape.explode[-1] if shape.explode else "."
    inside = "" if exploded == "." or "," in exploded else f"{exploded}."
    # What is outside of a list would be repeated for each of its items.
    measures = [CELL] if CELL in measures else [path for path in measures if path.startswith(inside)]
    if time is None or not measures:
        return None
    # The second item of a pair has no name, like a column that is only called "value".
    values = [path for path in measures if has_name(path, names.VALUE) or path == f"{exploded}.1"]
    metrics = [label for label in labels if has_name(label.path, names.METRIC)]
    metrics += [label for label in labels if inside and label.path in (f"{inside}name", f"{inside}type")]
    # A constant label does not replace the name of a column such as "temperature".
    metric = next((label.path for label in metrics if len(values) == 1 or (label.varies and len(measures) == 1)), None)
    is_long = metric is not None
    if not is_long and not time.columns[0].startswith(inside):
        return None  # the items have neither a time nor a name, so they are no readings
    unit = next((label.path for label in labels if has_name(label.path, names.UNIT)), None)
    labels = [label for label in labels if label.path not in (unit, *measures, metric)]
    sensor = _choose_sensor(labels, content)
    columns = {SENSOR_ID: ",".join(sensor), EVENT_TIME: ",".join(time.columns)}
    if is_long:
        columns |= {METRIC: str(metric), VALUE: (values or measures)[0]}
    if unit not in (None, UNIT) and (is_long or len(measures) == 1):
        columns[UNIT] = str(unit)
    file = sources[0].file
    zone = (
        content.request.times.zone if time.zone is None else UTC if time.zone == UNKNOWN_ZONE else parse_zone(time.zone)
    )
    return replace(
        content.request,
        columns={field: source for field, source in columns.items() if source},
        constants={} if sensor else {SENSOR_ID: file.plain_name.stem if len(sources) == 1 else file.folder_name},
        melt=() if is_long else (",".join(_name_metrics(measures, sources[0])),),
        times=replace(content.request.times, zone=zone),
    )


def _is_measure(column: SampledColumn) -> bool:
    if is_code_name(column.path) or any(
        has_name(column.path, kind) for kind in (names.LINE_NUMBER, names.COORDINATE, names.ZONE)
    ):
        return False
    if column.type == "VARCHAR":
        return bool(known_unit(shared_unit(column.texts.drop_null()[:100].to_pylist(), ())))
    return column.is_numeric and column.filled_count > 0


def _choose_sensor(labels: Sequence[SampledColumn], content: FileContent) -> list[str]:
    """Return the paths that together name the sensor, in the order of the file."""
    labels = [label for label in labels if not is_row_number(label)]
    named = [label for label in labels if names_sensor(label.path) or has_name(label.path, names.ADDRESS)]
    key = choose_record_key(labels, [])
    parts = choose_series(labels, content.times_ms) or named[:1] or ([key] if key else [])
    # An id may only be unique within its building, and a device may have several channels.
    for label in named:
        if divides(label, parts):
            parts.append(label)
    return [label.path for label in labels if any(label is part for part in parts)]


def _name_metrics(measures: Sequence[str], source: SourceFile) -> list[str]:
    """Return the items of --melt. Measures whose paths have the same end are named by their whole paths."""
    source.missing(measures)  # resolves the paths
    ends = [source.last_name(path) for path in measures]
    return [f"{path}={path}" if ends.count(end) > 1 else path for path, end in zip(measures, ends, strict=True)]


def _try_out(
    request: ImportRequest, sources: Sequence[SourceFile], make_plan: MakePlan
) -> tuple[ImportRequest, Sequence[str]]:
    """Run the checks of an import, and return the request with their notes. A column that tells series apart is added to it."""
    plan = make_plan(request, sources)
    check_beginnings(sources, plan)
    check = DataCheck(sources, plan)
    for source in sources:
        for chunk in source.chunks(plan.source_columns, plan.melt):
            check.add(source, build_events(chunk, plan))
    try:
        shared = check.finish()
    except MergedSeriesError as error:
        parts = plan.columns_of(SENSOR_ID)
        if error.columns[0] in (*parts, *(measure.column for measure in plan.melt)):
            raise
        columns = {**request.columns, SENSOR_ID: ",".join([*parts, error.columns[0]])}
        return _try_out(replace(request, columns=columns, constants={}), sources, make_plan)
    if shared.starts_again:
        raise ImportFileError(
            f"{shared.first_conflict}, as many lines do, and no column tells them apart",
            hint="if the file has one block of lines per sensor, save each block as a file of its own",
        )
    return request, shared.notes


def _list_shape_options(shape: FileOptions) -> Iterator[str]:
    for paths in shape.explode:
        yield from ("--explode", paths)
    if shape.time_columns:
        yield from ("--time-columns", shape.time_columns)


def _list_options(request: ImportRequest, given: ImportRequest) -> Iterator[str]:
    for option, pairs in (("--constant", request.constants), ("--map", request.columns)):
        for field, source in pairs.items():
            yield from (option, f"{field}={source}")
    for columns in request.melt:
        yield from ("--melt", columns)
    if request.times.time_format != given.times.time_format:
        yield from ("--time-format", str(request.times.time_format))
    if request.decimal != given.decimal:
        yield from ("--decimal", str(request.decimal))


def _describe_omissions(content: FileContent, request: ImportRequest) -> str:
    used = f",{','.join([*request.columns.values(), *request.melt]).replace('=', ',')},"
    omitted = [
        c.path for c in content.columns if f",{c.path}," not in used and c.path not in ("site", "sequence", UNIT)
    ]
    return f"Not imported: {list_names(omitted)}." if omitted else ""


def _format_lines(*lines: str) -> str:
    """Join lines that may quote a file, without its control characters."""
    return "\n".join(re.sub(r"[\x00-\x1f\x7f-\x9f]", "�", line) for line in lines)
