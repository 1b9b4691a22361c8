"""Which columns name the sensor, the metric and the unit of a reading, and which are its measures."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from fluvial.producers.convert.time_formats import is_time_of_day
from fluvial.producers.files import column_names as names
from fluvial.producers.files.column_names import SENSOR_NAMES, has_name, names_sensor, words_of
from fluvial.producers.files.derived_columns import FILE, FOLDER, VALUE
from fluvial.producers.files.source_files import SourceFile
from fluvial.producers.files.suggest.sample import Sample

# In fewer rows, even the names of metrics need not repeat.
FEW_ROWS = 6


@dataclass(frozen=True, slots=True)
class SeriesChoice:
    """One way to divide the lines into series.

    Attributes:
        sensor: the columns that are joined to its id; none if there is one sensor.
        metric: the columns that name the metric of the only measure; none if the measures are melted.
        measures: the columns with the values.
        unit: the column with their unit.
        condition: when this choice is right, if there are others.
    """

    sensor: tuple[str, ...]
    metric: tuple[str, ...]
    measures: tuple[str, ...]
    unit: str | None
    condition: str = ""

    @property
    def labels(self) -> tuple[str, ...]:
        """The columns that name a series."""
        return (*self.sensor, *self.metric)

    @property
    def has_nameless_measure(self) -> bool:
        """Whether there is one measure, whose column does not say what is measured."""
        return len(self.measures) == 1 and _is_nameless(self.measures[0])


def _is_nameless(measure: str) -> bool:
    return has_name(measure, names.VALUE) or re.fullmatch(r"column \d+|[^ ]*[^\d]\.\d+", measure) is not None


def choose_series(
    sample: Sample, columns: Sequence[str], numbers: Sequence[str], sources: Sequence[SourceFile], inside: str
) -> list[SeriesChoice]:
    """Return the likely roles of some columns, of which ``numbers`` are numeric; several if the file does not decide.

    ``inside`` is the path of an exploded list.
    """
    rows = len(sample.rows(()))
    # A column that is mostly empty has events of the logger, and not the name of the sensor.
    labels = [n for n in columns if n not in numbers and 2 * len(sample.values(n)) > rows]
    labels = [n for n in labels if not is_time_of_day(sample.values(n)[0])]
    unit = next((n for n in columns if n not in numbers and sample.values(n) and has_name(n, names.UNIT)), None)
    metrics = [n for n in labels if has_name(n, names.METRIC)]
    metrics = metrics or [
        n for n in labels if inside and (n == f"{inside}name" or (n == f"{inside}type" and sample.varies(n)))
    ]
    labels = [n for n in labels if n != unit and not has_name(n, names.VALUE)]
    sensor = _sensor_column(sample, [n for n in labels if n not in metrics], numbers)
    sensors = _with_places(sample, sensor, [*labels, *numbers], columns) if sensor else [()]
    measures = _measures(sample, numbers, sensors[0], inside, sources[0]) or [
        n for n in columns if has_name(n, names.VALUE) and sample.values(n)
    ]
    values = [n for n in measures if has_name(n, names.VALUE)]
    metric = max(metrics, key=lambda n: (sample.varies(n), "measure" not in words_of(n)), default=None)
    # A constant label does not replace the name of a column such as "temperature".
    only_measure = len(measures) == 1 and (_is_nameless(measures[0]) or (metric is not None and sample.varies(metric)))
    if metric is not None and (only_measure or len(values) == 1):
        choice = SeriesChoice(sensors[0], (metric,), tuple(values or measures), unit)
    else:
        choice = SeriesChoice(sensors[0], (), tuple(measures), unit if len(measures) == 1 else None)
    if not measures:
        return []
    if len(sensors) > 1:
        joined, alone = sensors
        return [
            replace(choice, condition=f"{' and '.join(joined)} together name the sensor"),
            replace(choice, sensor=alone, condition=f"{alone[0]} alone names the sensor"),
        ]
    return _with_unexplained_labels(sample, choice, labels, sources)


def with_column(choice: SeriesChoice, columns: Sequence[str], order: Sequence[str]) -> list[SeriesChoice]:
    """Return the choices in which the first of some columns, which tell conflicting readings apart, has a role."""
    column = columns[0]
    added = [n for n in columns if names_sensor(n)] or [column]
    measures = tuple(n for n in choice.measures if n not in added)
    parts = sorted({*choice.sensor, *added}, key=lambda n: order.index(n) if n in order else -1)
    as_sensor = _with_roles_as_condition(replace(choice, sensor=tuple(parts), measures=measures))
    as_metric = _with_roles_as_condition(replace(choice, metric=(*choice.metric, column), measures=measures))
    if len(measures) != 1 or names_sensor(column):
        return [as_sensor] if measures else []
    if has_name(column, names.METRIC):
        return [as_metric]
    if choice.metric or not as_metric.has_nameless_measure:
        return [as_sensor]
    return [as_metric, as_sensor]


def _with_roles_as_condition(choice: SeriesChoice) -> SeriesChoice:
    roles = (("sensor", choice.sensor), ("metric", choice.metric))
    parts = [f"{' with '.join(columns)} names the {role}" for role, columns in roles if columns]
    return replace(choice, condition=" and ".join(parts))


def _sensor_column(sample: Sample, labels: Sequence[str], numbers: Sequence[str]) -> str | None:
    """Return the column that names the sensor according to its name, or None."""

    def counts_lines(name: str) -> bool:
        values = [int(t) for t in sample.values(name) if t.isdecimal()]
        return len(values) > 1 and all(b > a for a, b in pairwise(values))

    def identifies_lines(name: str) -> bool:
        return len(sample.values(name)) > 1 and not sample.repeats(name) and not names_sensor(name)

    numbered = [
        n
        for n in numbers
        if has_name(n, names.NUMBERED_SENSOR)
        and all(t.isdecimal() for t in sample.values(n))
        and (names_sensor(n) or not counts_lines(n))
        and (sample.repeats(n) or not has_name(n, names.LINE_NUMBER))
    ]
    candidates = [n for n in (*labels, *numbered) if not has_name(n, names.ATTRIBUTE) and not identifies_lines(n)]
    candidates.sort(key=lambda n: (not has_name(n, names.NUMBERED_SENSOR), not sample.varies(n), not sample.repeats(n)))
    by_name = (n for pattern in SENSOR_NAMES for n in candidates if pattern.search(n) or pattern.search(words_of(n)))
    return next(by_name, None) or next((n for n in candidates if n in numbered), None)


def _with_places(sample: Sample, sensor: str, columns: Sequence[str], order: Sequence[str]) -> list[tuple[str, ...]]:
    """Return the possible ids of a sensor whose name may only be unique within a building, a county or a host."""
    places = [
        n
        for n in columns
        if n != sensor
        and has_name(n, names.PLACE)
        and sample.repeats(n)
        and not sample.determines([sensor], n)
        and words_of(n) != "state"
        and not has_name(n, names.METRIC)
        and "." not in "".join(sample.values(n)[:20])
    ]
    if not places:
        return [(sensor,)]
    joined = tuple(n for n in order if n == sensor or n in places)
    # The same name at two fixed positions, or twice at the same time, belongs to two sensors.
    positions = [n for n in columns if has_name(n, names.COORDINATE) and not sample.determines([sensor], n)]
    return [joined] if positions and all(sample.determines(joined, n) for n in positions) else [joined, (sensor,)]


def _measures(
    sample: Sample, numbers: Sequence[str], sensor: Sequence[str], inside: str, source: SourceFile
) -> list[str]:
    """Return the numeric columns without ids, codes and fixed positions."""
    if VALUE in numbers:
        return [VALUE]
    measures = [
        n
        for n in numbers
        if n not in sensor
        and n not in source.file.partitions
        and sample.values(n)
        and not any(has_name(n, pattern) for pattern in (names.LINE_NUMBER, names.CODE, names.ZONE))
        and not (_names_position(n) and sample.determines(sensor, n) and sample.repeats(n))
    ]
    # What is outside of a list would be repeated for each of its items.
    return [n for n in measures if inside and n.startswith(inside)] or measures


def _names_position(name: str) -> bool:
    return has_name(name, names.COORDINATE) or (has_name(name, names.PLACE) and not has_name(name, names.VALUE))


def _with_unexplained_labels(
    sample: Sample, choice: SeriesChoice, labels: Sequence[str], sources: Sequence[SourceFile]
) -> list[SeriesChoice]:
    """Add alternatives for a column or for file names that may name sensors or metrics, although no times collide."""
    lacks_metric = choice.has_nameless_measure and not choice.metric
    unused = [
        n
        for n in labels
        if n not in choice.labels
        and (sample.repeats(n) or (lacks_metric and len(sample.values(n)) < FEW_ROWS))
        and not has_name(n, names.LINE_NUMBER)
        and not sample.determines(choice.labels, n)
        and (not has_name(n, names.ATTRIBUTE) or words_of(n) in ("type", "kind"))
        and not set(map(str.lower, sample.values(n))) <= {"true", "false", "yes", "no", "on", "off"}
    ]
    if unused and (not choice.sensor or lacks_metric):
        column = unused[0]
        roles = [
            *([replace(choice, metric=(column,), condition=f"{column} names the metric")] if lacks_metric else []),
            *([] if choice.sensor else [replace(choice, sensor=(column,), condition=f"{column} names the sensor")]),
        ]
        return [*roles, replace(choice, condition=f"{column} does not matter")]
    if not choice.sensor and len(sources) > 1:
        folders = len({source.file.folder_name for source in sources}) > 1
        column, what = (FOLDER, "folder") if folders else (FILE, "file")
        if partitions := sources[0].file.partitions:
            column = next((n for n in partitions if n in labels and sample.varies(n)), "")
            if not column:  # only by time
                return [choice]
        return [
            replace(choice, sensor=(column,), condition=f"each {what} has one sensor"),
            replace(choice, condition="all files are of one sensor"),
        ]
    return [choice]
