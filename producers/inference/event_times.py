"""Decides which texts and numbers are times, and which of several times is the one at which an event happened.

`fluvial infer` uses this for files and topics. A ``path`` is the name of a column in the source.
"""

from datetime import UTC

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import spans_from_arrow
from fluvial.base.formats.columnar.records import I64, Mask
from fluvial.producers.convert.times import TimeRules, times_from_text
from fluvial.producers.files.column_names import (
    OTHER_TIME,
    TIME_NAME,
    has_name,
    is_id_name,
    is_measure_name,
    is_time_name,
)
from fluvial.producers.files.rejections import Cause, InvalidRows
from fluvial.producers.inference.vocabulary import (
    COUNTED_WORDS,
    CUMULATIVE_WORDS,
    EVENT_WORDS,
    LATER_WORDS,
    METERED_WORDS,
    mentions,
)

# The years 2000 to 2039, in seconds.
_EARLIEST, _LATEST = 946_684_800, 2_208_988_800


def parse_times(texts: pa.Array, time_format: str | None) -> tuple[I64, Mask]:
    """Return the epoch milliseconds of each text, and whether it is a time. Local times are read as UTC."""
    invalid = InvalidRows(len(texts))
    times = times_from_text(spans_from_arrow(texts), 1_000, TimeRules(UTC, time_format=time_format), invalid, "")
    is_time = times.valid & invalid.good
    return np.where(is_time, times.values, 0), is_time


def is_local(texts: pa.Array, time_format: str) -> bool:
    """Whether any of some texts is a time without a zone."""
    invalid = InvalidRows(len(texts))
    times_from_text(spans_from_arrow(texts), 1_000, TimeRules(time_format=time_format), invalid, "")
    return invalid.has_cause(Cause.NO_ZONE)


def may_be_epochs(path: str, numbers: pa.Array) -> bool:
    """Whether a column of numbers, given as texts, is to be read as times if it can be.

    Unless its name clearly is that of a time, all numbers must be recent times in one unit.
    """
    if mentions(path, CUMULATIVE_WORDS | {"uptime", "runtime"}):
        return False
    if is_time_name(path):
        return True
    names_amount = is_measure_name(path) or mentions(path, COUNTED_WORDS | METERED_WORDS)
    if names_amount or is_id_name(path):
        return False
    if not pc.all(pc.match_substring_regex(numbers, r"^[0-9]{9,19}(\.[0-9]+)?$")).as_py():
        return False
    # Phone numbers look like seconds, and the ids of posts like nanoseconds. So these units need a hint in the name.
    units_per_second = (1, 1e3, 1e6, 1e9) if mentions(path, EVENT_WORDS | LATER_WORDS) else (1e3, 1e6)
    values = np.asarray(numbers.cast(pa.float64()))
    return any(_EARLIEST * unit <= values.min() and values.max() < _LATEST * unit for unit in units_per_second)


def names_time(path: str) -> bool:
    """Whether a name is that of a time, or of something that happens, such as ``started``."""
    return TIME_NAME.search(path) is not None or mentions(path, EVENT_WORDS)


def rank_time_name(path: str) -> tuple[bool, ...]:
    """Return a rank that is highest for the time at which an event happened, and lower for when it ended or was stored."""
    return not mentions(path, LATER_WORDS), not has_name(path, OTHER_TIME)
