"""Combines the choices of shape, times, numbers and series to complete options, and keeps those that the data confirm."""

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC

from fluvial.producers.convert.time_formats import AUTO
from fluvial.producers.convert.times import parse_zone
from fluvial.producers.convert.units import units_in_cells
from fluvial.producers.convert.values import DEFAULT_NULLS
from fluvial.producers.files.checks import DataCheck, check_beginnings
from fluvial.producers.files.column_names import SENSOR_NAMES, TIME_NAME, names_sensor
from fluvial.producers.files.conflicts import MergedSeriesError
from fluvial.producers.files.derived_columns import TIME
from fluvial.producers.files.events import build_events
from fluvial.producers.files.formats import FileOptions, open_sources
from fluvial.producers.files.import_plan import EVENT_TIME, METRIC, SENSOR_ID, UNIT, VALUE, ImportPlan, ImportRequest
from fluvial.producers.files.input_files import InputFile
from fluvial.producers.files.rejections import Cause
from fluvial.producers.files.source_files import ImportFileError, SourceFile, list_names
from fluvial.producers.files.suggest.mixed_series import divide_series
from fluvial.producers.files.suggest.numbers import NumberChoice, choose_numbers, missing_value_texts
from fluvial.producers.files.suggest.sample import Beginning, read_sample
from fluvial.producers.files.suggest.series import SeriesChoice, choose_series, with_column
from fluvial.producers.files.suggest.shapes import reshaping_options
from fluvial.producers.files.suggest.times import (
    UNKNOWN_ZONE,
    TimeChoice,
    choose_times,
    find_time_columns,
    sort_by_time,
)

MAX_FILES, MAX_ALTERNATIVES, MAX_REFINEMENTS = 20, 6, 3
# Other lists, such as the gateways that received a message, come last among the alternatives.
_LIST_OF_READINGS = re.compile("(?i)value|reading|data|measure|sample|point|record|series")

MakePlan = Callable[[ImportRequest, Sequence[SourceFile]], ImportPlan]
# A choice that works, with the notes of its trial.
_TriedChoice = tuple[SeriesChoice, Sequence[str]]


@dataclass(frozen=True, slots=True)
class ImportSuggestion:
    """Options that import files as sensor readings.

    Attributes:
        options: the arguments to add to those of the user.
        conditions: when this suggestion is right, if there are others.
        remarks: sentences about what the files do not prove, and about what is left out.
    """

    options: tuple[str, ...]
    conditions: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()


def suggest_options(
    files: Sequence[InputFile], options: FileOptions, request: ImportRequest, make_plan: MakePlan
) -> list[ImportSuggestion]:
    """Return one suggestion, or alternatives if the files can be read in several ways, or none.

    ``options`` and ``request`` are those of the user, without any mapping.

    Raises:
        ImportFileError: no suggestion works, for a reason that the user should know.
    """
    files = files[:: -(-len(files) // MAX_FILES)]
    errors: list[ImportFileError] = []
    by_shape: dict[FileOptions, list[ImportSuggestion]] = {}
    reshaped = reshaping_options(files[0], options)
    if any(shape.sensor_columns for shape in reshaped):  # each file can have other sensors
        reshaped = [shape for shape in reshaped if all(shape in reshaping_options(f, options) for f in files[1:])]
    for shape in (*reshaped, options):
        suggester = _Suggester(files, shape, options, request, make_plan)
        if by_shape and shape == options and not suggester.is_alternative_to(next(iter(by_shape))):
            break
        if suggestions := list(suggester.suggest(errors)):
            by_shape[shape] = suggestions
    # Rows of an inner list have everything that those of the outer list have.
    shapes = [s for s in by_shape if not any(s.explode and o.explode[:-1] == s.explode for o in by_shape)]
    shapes.sort(key=lambda shape: bool(shape.explode) and not _LIST_OF_READINGS.search(shape.explode[-1]))
    suggestions = [
        replace(suggestion, conditions=(*[_shape_condition(shape)] * (len(shapes) > 1), *suggestion.conditions))
        for shape in shapes
        for suggestion in by_shape[shape]
    ]
    if not suggestions and errors:
        raise errors[0]
    return suggestions if len(suggestions) <= MAX_ALTERNATIVES else []


def _shape_condition(shape: FileOptions) -> str:
    if shape.sensor_columns:
        return f"the sensors are {shape.sensor_columns}"
    return f"the readings are in {shape.explode[-1]}" if shape.explode else "each record is one measurement"


class _Suggester:
    """Finds the suggestions for files that are read with some options."""

    def __init__(
        self,
        files: Sequence[InputFile],
        shape: FileOptions,
        given: FileOptions,
        request: ImportRequest,
        make_plan: MakePlan,
    ) -> None:
        self._shape = shape
        self._given = given
        self._request = request
        self._make_plan = make_plan
        self._whole_sources = open_sources(files, shape)
        self._sources = [Beginning(source) for source in self._whole_sources]
        self._sample = read_sample(self._sources, request.nulls)
        innermost = shape.explode[-1] if shape.explode else "."
        self._inside = "" if innermost == "." or "," in innermost else f"{innermost}."

    def is_alternative_to(self, reshaped: FileOptions) -> bool:
        """Whether the rows themselves may be the readings, although their lists or columns are, too."""
        return bool(reshaped.explode) and len(self._sample.rows(())) > len(self._sources)

    def suggest(self, errors: list[ImportFileError]) -> Iterator[ImportSuggestion]:
        """Yield the suggestions that work. Add the reasons why others don't to ``errors``."""
        sample = self._sample
        candidates = find_time_columns(sample, self._request.times.time_format or AUTO)
        if self._shape.time_columns is not None:
            candidates = {columns: formats for columns, formats in candidates.items() if TIME in columns}
        if not candidates:
            self._explain_times(errors)
            return
        for time in choose_times(sample, candidates, self._whole_sources, self._inside, self._request.times.zone):
            # A large number is only taken for a time if its name says so.
            times = {
                n
                for c in candidates
                for n in c
                if len(c) > 1 or TIME_NAME.search(n) or not sample.values(n)[0].isdecimal()
            }
            columns = [name for name in sample.cells if name not in times and name not in time.columns]
            for numbers in choose_numbers(sample, columns, self._request):
                choices = choose_series(sample, columns, numbers.columns, self._sources, self._inside)
                choices = [choice for choice in choices if self._uses_list(time, choice)]
                working = self._try_all(time, numbers, choices, errors)
                working = self._with_divided_series(time, numbers, working, columns)
                for series, notes in working:
                    conditions = (time.condition, numbers.condition, series.condition if len(working) > 1 else "")
                    remarks = (time.assumption, *self._remarks(time, numbers, series), *notes)
                    options = tuple(self._arguments(time, numbers, series))
                    yield ImportSuggestion(options, tuple(filter(None, conditions)), tuple(filter(None, remarks)))

    def _with_divided_series(
        self, time: TimeChoice, numbers: NumberChoice, working: Sequence[_TriedChoice], columns: Sequence[str]
    ) -> list[_TriedChoice]:
        """Put an alternative before each choice that may mix several series. The data cannot prove it, so both stay."""
        unused = [name for name in columns if not any(name in series.labels for series, _ in working)]
        time_order = sort_by_time(self._sample, time)
        alternatives = []
        for series, notes in working:
            divided = [c for c in divide_series(self._sample, series, unused, time_order) if c != series]
            if divided:
                alternatives += self._try_all(time, numbers, divided, [])
                added = " and ".join(name for name in divided[0].labels if name not in series.labels)
                conditions = (series.condition, f"{added} can change within one series")
                series = replace(series, condition=", and ".join(filter(None, conditions)))
            alternatives.append((series, notes))
        return alternatives

    def _uses_list(self, time: TimeChoice, series: SeriesChoice) -> bool:
        """Whether the items of an exploded list are readings: they have the measures, and a time or a name of their own."""
        if not self._inside or self._shape == self._given:
            return True
        own = [name.startswith(self._inside) for name in (time.columns[0], *series.metric, *series.sensor)]
        return series.measures[0].startswith(self._inside) and (any(own) or series.has_nameless_measure)

    def _try_all(
        self, time: TimeChoice, numbers: NumberChoice, choices: Sequence[SeriesChoice], errors: list[ImportFileError]
    ) -> list[_TriedChoice]:
        """Return the choices that work, with notes. If all of them merge series, add the columns that tell these apart."""
        for _ in range(MAX_REFINEMENTS + 1):
            working, refined = [], []
            for series in choices:
                try:
                    working.append((series, self._try(time, numbers, series)))
                except MergedSeriesError as error:
                    refined += with_column(series, error.columns, list(self._sample.cells))
                except ImportFileError as error:
                    errors.append(error)
            if working or not refined:
                # Where readings don't share their time, a column has explained why they seemed to.
                return [(series, notes) for series, notes in working if not notes] or working
            choices = list(dict.fromkeys(refined))
        return []

    def _try(self, time: TimeChoice, numbers: NumberChoice, series: SeriesChoice) -> Sequence[str]:
        """Read the beginning of the files, and return notes about it.

        Raises:
            ImportFileError: the import would stop, reject many lines, or merge series.
        """
        plan = self._make_plan(self._complete_request(time, numbers, series), self._sources)
        check_beginnings(self._sources, plan)
        check = DataCheck(self._sources, plan)
        for source in self._sources:
            for chunk in source.chunks(plan.source_columns, plan.melt):
                events = build_events(chunk, plan)
                check.add(source, events)
                invalid = [r for r in events.rejected if (r.fault.field, r.fault.cause) != (VALUE, Cause.MISSING)]
                # A few lines can be totals, or in the hour that a clock change skips.
                if 2 * len(invalid) >= chunk.lines > 1 or (invalid and not len(events) and len(chunk)):
                    raise self._rejection(source, invalid[0].line, invalid[0].reason)
        shared = check.finish()
        if shared.starts_again:
            raise ImportFileError(
                f"{shared.first_conflict}, as many lines do, and no column tells them apart",
                hint="if the file has one block of lines per sensor, save each block as a file of its own",
            )
        return shared.notes

    @staticmethod
    def _rejection(source: SourceFile, line: int, reason: str) -> ImportFileError:
        problem, _, hint = reason.partition("; ")
        return ImportFileError(f"{source.file.path}, line {line}: {problem}", hint=hint or "check the line")

    def _explain_times(self, errors: list[ImportFileError]) -> None:
        """Add why a column with the name of a time is not one."""
        name = next((n for n in self._sample.cells if TIME_NAME.search(n) and self._sample.values(n)), None)
        if name is None or self._shape != self._given:
            return
        request = replace(
            self._request,
            columns={EVENT_TIME: name},
            constants={SENSOR_ID: "sensor", METRIC: "metric", VALUE: "0"},
            times=replace(self._request.times, zone=self._request.times.zone or UTC),
        )
        plan, source = self._make_plan(request, self._sources), self._sources[0]
        for chunk in source.chunks(plan.source_columns, ()):
            rejected = [r for r in build_events(chunk, plan).rejected if r.fault.field == EVENT_TIME]
            errors += [self._rejection(source, r.line, r.reason) for r in rejected[:1]]

    def _complete_request(self, time: TimeChoice, numbers: NumberChoice, series: SeriesChoice) -> ImportRequest:
        zone = self._request.times.zone
        if time.zone is not None:
            zone = UTC if time.zone == UNKNOWN_ZONE else parse_zone(time.zone)
        columns = {SENSOR_ID: series.sensor, EVENT_TIME: time.columns, METRIC: series.metric}
        columns[VALUE] = series.measures if series.metric else ()
        columns[UNIT] = () if series.unit in (None, UNIT) else (str(series.unit),)
        return replace(
            self._request,
            columns={field: ",".join(parts) for field, parts in columns.items() if parts},
            constants={} if series.sensor else {SENSOR_ID: self._name_of_files()},
            melt=() if series.metric else (",".join(self._melted(series.measures)),),
            times=replace(self._request.times, zone=zone, time_format=time.time_format),
            decimal=numbers.decimal,
            drop_flags=numbers.drop_flags,
            nulls=self._null_texts(numbers, series) or self._request.nulls,
        )

    def _name_of_files(self) -> str:
        file = self._sources[0].file
        return file.plain_name.stem if len(self._sources) == 1 else file.folder_name or file.argument.name

    def _melted(self, measures: Sequence[str]) -> list[str]:
        """Return the items of --melt. Measures whose paths have the same end are named by the part before it."""
        source = self._sources[0]
        source.missing(measures)
        ends = [source.last_name(name) for name in measures]
        metrics = [name.removeprefix(self._inside).removesuffix(".value") for name in measures]
        return [
            f"{m}={name}" if ends.count(end) > 1 else name for name, end, m in zip(measures, ends, metrics, strict=True)
        ]

    def _null_texts(self, numbers: NumberChoice, series: SeriesChoice) -> tuple[str, ...]:
        return (
            missing_value_texts(self._sample, series.measures, numbers) if self._request.nulls == DEFAULT_NULLS else ()
        )

    def _arguments(self, time: TimeChoice, numbers: NumberChoice, series: SeriesChoice) -> Iterator[str]:
        def option(name: str, value: str) -> tuple[str, ...]:
            return (f"{name}={value}",) if name == "--timezone" and value[0] in "+-" else (name, value)

        request = self._complete_request(time, numbers, series)
        if self._shape != self._given:
            for paths in self._shape.explode:
                yield from option("--explode", paths)
            yield from option("--time-columns", self._shape.time_columns) if self._shape.time_columns else ()
            yield from option("--sensor-columns", self._shape.sensor_columns) if self._shape.sensor_columns else ()
        for name, pairs in (("--constant", request.constants), ("--map", request.columns)):
            for field, value in pairs.items():
                yield from option(name, f"{field}={value}")
        for columns in request.melt:
            yield from option("--melt", columns)
        if time.time_format != self._request.times.time_format:
            yield from option("--time-format", time.time_format)
        if time.zone is not None:
            yield from option("--timezone", time.zone)
        if numbers.decimal is not None and self._request.decimal is None:
            yield from option("--decimal", numbers.decimal)
        if numbers.drop_flags and not self._request.drop_flags:
            yield "--drop-flags"
        for text in self._null_texts(numbers, series):
            yield from option("--null", text)

    def _remarks(self, time: TimeChoice, numbers: NumberChoice, series: SeriesChoice) -> Iterator[str]:
        sample = self._sample
        if codes := [text for text in self._null_texts(numbers, series) if text not in DEFAULT_NULLS]:
            yield f"{' and '.join(codes)} is taken for a missing value."
        for name in series.sensor:
            if (
                not any(pattern.search(name) for pattern in SENSOR_NAMES)
                and not names_sensor(name)
                and name in sample.cells
            ):
                yield f"{name} is taken for the name of the sensor."
        if numbers.drop_flags:
            yield "The flags after the numbers are dropped, also those that mark a value as wrong."
        if series.unit and sample.varies(series.unit) and not sample.determines(series.labels, series.unit):
            yield (
                f"{series.unit} changes within a series, and tables do not convert units. "
                f"To keep them apart, add {series.unit} to the columns of {METRIC if series.metric else SENSOR_ID}."
            )
        used = {*time.columns, *series.sensor, *series.metric, *series.measures, series.unit}
        omitted = [name for name in sample.cells if name not in used and name not in ("site", "sequence", UNIT)]
        for name in omitted:
            if len(units := units_in_cells(sample.values(name), sample.nulls)) > 1:
                yield f"The unit of {name} changes ({', '.join(units)}), so its numbers cannot be compared."
        if omitted:
            yield f"Not imported: {list_names(omitted)}."
