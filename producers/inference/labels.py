"""Finds the columns that name the source of the rows, divide them into groups, or make a good record key.

`fluvial infer` uses them for a table's key and for the groups of its first view. A label's ``path`` is its name in the file or
topic, and its "subject" is what it names, such as "station" for ``station_id``. Here, the "source" is the label of what sends a
series of rows, such as a sensor.
"""

from collections.abc import Sequence

import pyarrow.compute as pc

from fluvial.base.formats.columnar.records import I64
from fluvial.producers.files import column_names as names
from fluvial.producers.files.column_names import has_name, is_id_name, is_measure_name, words_of
from fluvial.producers.inference.columns import SampledColumn, count_groups
from fluvial.producers.inference.series import has_regular_steps
from fluvial.producers.inference.vocabulary import (
    CALENDAR_VALUES,
    CALENDAR_WORDS,
    COUNT_WORDS,
    COUNTED_WORDS,
    DEVICES,
    FLAG_VALUES,
    NUMBER_SUFFIXES,
    PARTICIPANTS,
    PLACES,
    ROW_NUMBERS,
    SUBJECTS,
    find_subject,
    list_words,
    mentions,
)

# Longer texts are content, even if they are unique.
MAX_LABEL_BYTES = 100
# Nobody surveys more groups than these, unless each is a sensor.
MAX_GROUPS = 100
MIN_FILLED_SHARE = 0.9
_MIN_ROWS_PER_GROUP = 2


def list_labels(columns: Sequence[SampledColumn]) -> list[SampledColumn]:
    """Return the columns that name something in nearly all rows."""
    return [column for column in columns if column.filled_share >= MIN_FILLED_SHARE and _is_label(column)]


def is_row_number(label: SampledColumn) -> bool:
    """Whether a label is named as the position of a row, which another file has again."""
    return label.is_numeric and find_subject(label.path) in ROW_NUMBERS | {"", "no", "nr", "column"}


def names_device(label: SampledColumn) -> bool:
    """Whether a label is named after a device. A mere ``id`` is that of a device if it recurs."""
    subject = find_subject(label.path)
    return subject in DEVICES or (subject == "id" and recurs(label))


def choose_series(labels: Sequence[SampledColumn], times_ms: I64) -> list[SampledColumn]:
    """Return the source and what else tells its series apart; nothing if the rows are no series of named sources."""
    candidates = [label for label in labels if _may_divide(label)]
    if devices := list(filter(names_device, candidates)):
        source = max(devices, key=_rank_device)
        return [source, *_find_address(source, candidates, times_ms)]
    # If all rows together follow a schedule, a label such as the tariff is a state of that one series.
    if has_regular_steps([], times_ms):
        candidates = list(filter(_names_place, candidates))
    scheduled = [label for label in candidates if recurs(label) and has_regular_steps([label], times_ms)]
    return [max(scheduled, key=_rank_group)] if scheduled else []


def names_participant(label: SampledColumn) -> bool:
    """Whether a label tells who or where, and not just in which state something is."""
    has_subject = find_subject(label.path) in PARTICIPANTS | PLACES or is_id_name(label.path)
    return has_subject and label.varies and recurs(label)


def recurs(label: SampledColumn) -> bool:
    """Whether its values have several rows on average."""
    return _MIN_ROWS_PER_GROUP * label.distinct_count <= label.filled_count


def choose_category(labels: Sequence[SampledColumn]) -> SampledColumn | None:
    """Return a label with a few large groups, such as the region of orders."""
    candidates = [
        label for label in labels if 1 < label.distinct_count <= MAX_GROUPS and recurs(label) if _may_divide(label)
    ]
    return max(candidates, key=_rank_group, default=None)


def list_dividers(
    labels: Sequence[SampledColumn], groups: Sequence[SampledColumn], measure: SampledColumn
) -> list[SampledColumn]:
    """Return the labels without which values of different metrics, units or currencies would be added up."""
    is_nameless = has_name(measure.path, names.VALUE)
    dividers: list[SampledColumn] = []
    for label in labels:
        if any(label is group for group in groups):
            continue
        # Even if these rows have one metric, the next file may have another.
        names_metric = is_nameless and has_name(label.path, names.METRIC) and recurs(label)
        names_unit = has_name(label.path, names.UNIT) or find_subject(label.path) == "currency"
        may_divide = names_unit or (is_nameless and words_of(label.path) in ("name", "type"))
        if names_metric or (may_divide and divides(label, [*groups, *dividers])):
            dividers.append(label)
    return dividers


def choose_record_key(labels: Sequence[SampledColumn], series: Sequence[SampledColumn]) -> SampledColumn | None:
    """Return the label that keeps related events in one partition: their source, or else an id or a place that they share."""
    if series and series[0].is_complete:
        return series[0]
    shared = [
        label
        for label in labels
        if label.is_complete and _may_divide(label) and not has_name(label.path, names.ATTRIBUTE)
        if _names_place(label) or (label.varies and recurs(label))
    ]
    return max(shared, key=lambda label: (label.varies, is_id_name(label.path), _names_place(label)), default=None)


def _is_label(column: SampledColumn) -> bool:
    path = column.path
    if not len(column.texts):
        return False
    if column.type == "VARCHAR":
        is_short = (pc.max(pc.binary_length(column.texts)).as_py() or 0) <= MAX_LABEL_BYTES
        names_measure = is_measure_name(path) and not is_id_name(path) and not has_name(path, names.PLACE)
        # A few cells such as "1.2k" make texts of a column of counts.
        numeric_share = pc.mean(pc.match_substring_regex(column.texts, r"^[\d.,]+ ?[kKM+]?$").cast("int8")).as_py() or 0
        return is_short and not names_measure and not (numeric_share > 0.5 and _may_be_count(column))
    is_numbered = is_id_name(path) or has_name(path, names.CODE) or has_name(path, names.PLACE) or _names_place(column)
    return column.type == "UUID" or (column.type == "BIGINT" and is_numbered and not _may_be_count(column))


def _may_be_count(column: SampledColumn) -> bool:
    """Whether numbers may be counted or measured, although their name resembles that of an id or a place."""
    # In ``items.room``, the name of the list does not make a count of the room.
    own_name = column.path.rstrip(".").rpartition(".")[2]
    path = own_name if find_subject(own_name) in DEVICES | PLACES else column.path
    words = list_words(path)
    if not words or words[-1] in ("id", "code", "key"):
        return False
    is_counted = mentions(path, COUNT_WORDS | COUNTED_WORDS) or (len(words) > 1 and words[0] in ("num", "number"))
    if is_counted or is_measure_name(path):
        return True
    subject = find_subject(path)
    if words[-1] not in NUMBER_SUFFIXES or subject in DEVICES | PLACES or column.is_unique:
        return False
    return subject not in SUBJECTS or words[-1] == "num" or bool((column.read_numbers() == 0).any())


def _may_divide(label: SampledColumn) -> bool:
    """Whether a label says more about a row than its time, its position or a flag."""
    if is_row_number(label) or mentions(label.path, CALENDAR_WORDS | names.VERSION_WORDS):
        return False
    if names_device(label) or _names_place(label) or len(label.texts) > MAX_GROUPS:
        return True
    values = {text.lower() for text in label.texts.drop_null().to_pylist()}
    return not (values <= CALENDAR_VALUES or values <= FLAG_VALUES)


def _names_place(label: SampledColumn) -> bool:
    return find_subject(label.path) in PLACES


def _rank_device(label: SampledColumn) -> tuple[bool | int, ...]:
    # A host has several sensors, so the finest label is the source.
    return label.is_complete, label.distinct_count, is_id_name(label.path)


def _rank_group(label: SampledColumn) -> tuple[bool, ...]:
    return label.varies, _names_place(label), not has_name(label.path, names.ATTRIBUTE), label.is_complete


def _find_address(source: SampledColumn, labels: Sequence[SampledColumn], times_ms: I64) -> list[SampledColumn]:
    """Return a model, channel, host or place that tells devices with the same id apart, if there is one."""
    row_count = len(times_ms)
    reading_count = count_groups([source.codes, times_ms], row_count)
    for label in labels:
        # A device can change its channel or place, but not its model.
        if find_subject(label.path) == "model" and divides(label, [source]):
            return [label]
        is_address = has_name(label.path, names.ADDRESS) or names_device(label) or _names_place(label)
        if not is_address or count_groups([source.codes, label.codes, times_ms], row_count) == reading_count:
            continue
        if has_regular_steps([source, label], times_ms):
            return [label]
    return []


def divides(label: SampledColumn, groups: Sequence[SampledColumn]) -> bool:
    """Whether a label splits some of the groups that other labels form, without giving each row a group of its own."""
    codes = [group.codes for group in groups]
    row_count = len(label.codes)
    return not label.is_unique and count_groups([*codes, label.codes], row_count) > count_groups(codes, row_count)
