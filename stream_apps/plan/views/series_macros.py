"""The macros from which `time_series` builds its functions. Plans only name them, so their meaning must never change.

``_ts_next_readings`` adds the time and value of a key's next reading, if that follows within a gap.

``_ts_counter_steps`` adds the time of the previous true reading of a counter, and the rise since then:

1. A reading is false if it is far above both neighbours, or below half of the previous one, and the next one continues the
   series.
2. The counter has restarted if it falls below half, or faster than the greatest rate. After a fall below half it began at zero.
3. Otherwise it rises by what it exceeds its highest recent reading, so that the way up from a small step back counts once.

``_ts_within(time, earliest, latest)`` returns ``time``. The other arguments tell the planner's analysis of expiry between which
times the value lies.

`time_series` implements the table functions ``hold``, ``increase`` and ``resample``. A "reading" here is one row of a series, and
the "gap" is the longest time that may lie between two neighbouring readings.
"""

from typing import NamedTuple

# Up to this many false readings in a row are skipped.
_FALSE_READINGS = 8
# A step back is remembered for so many readings. Real water meters have needed 23 to recover.
_RECENT_READINGS = 32

SERIES_MACROS = f"""
CREATE MACRO _ts_within(moment, earliest, latest) AS moment;

CREATE MACRO _ts_next_readings(events, series_key, time_column, value_column, gap, tie) AS TABLE
SELECT *, CASE WHEN lead(time_column) OVER _ts_series <= time_column + gap
               THEN lead(time_column) OVER _ts_series END AS _ts_next_time,
       CASE WHEN lead(time_column) OVER _ts_series <= time_column + gap
            THEN lead(value_column) OVER _ts_series END AS _ts_next_value
FROM query_table(events) WINDOW _ts_series AS (PARTITION BY series_key ORDER BY time_column, value_column, tie);

CREATE MACRO _ts_counter_steps(events, series_key, time_column, value_column, gap, max_rate) AS TABLE
WITH _ts_neighbours AS NOT MATERIALIZED (
    SELECT *, value_column::DOUBLE AS _ts_own, lag(value_column::DOUBLE) OVER _ts_series AS _ts_previous,
           CASE WHEN lead(time_column) OVER _ts_series <= time_column + gap
                THEN lead(value_column::DOUBLE) OVER _ts_series END AS _ts_next
    FROM query_table(events) WINDOW _ts_series AS (PARTITION BY series_key ORDER BY time_column, value_column)
), _ts_judged AS NOT MATERIALIZED (
    SELECT * EXCLUDE (_ts_own, _ts_previous, _ts_next),
           (_ts_next >= 0.9 * _ts_previous
            AND (_ts_own < _ts_previous / 2 OR _ts_own - greatest(_ts_previous, _ts_next) > abs(_ts_next - _ts_previous))
           ) IS NOT TRUE AS _ts_is_true
    FROM _ts_neighbours
), _ts_paired AS NOT MATERIALIZED (
    SELECT *, last_value(if(_ts_is_true, time_column, NULL) IGNORE NULLS) OVER _ts_earlier AS _ts_since,
           last_value(if(_ts_is_true, value_column::DOUBLE, NULL) IGNORE NULLS) OVER _ts_earlier AS _ts_before,
           max_rate * (epoch_us(time_column) - epoch_us(_ts_since)) / 3.6e9 AS _ts_most
    FROM _ts_judged
    WINDOW _ts_earlier AS (
        PARTITION BY series_key ORDER BY time_column, value_column ROWS BETWEEN {_FALSE_READINGS + 1} PRECEDING AND 1 PRECEDING
    )
), _ts_numbered AS NOT MATERIALIZED (
    SELECT *, count(*) FILTER (_ts_is_true AND (value_column < _ts_before / 2 OR _ts_before - value_column > _ts_most))
              OVER (PARTITION BY series_key ORDER BY time_column, value_column ROWS UNBOUNDED PRECEDING) AS _ts_restarts
    FROM _ts_paired
), _ts_risen AS NOT MATERIALIZED (
    SELECT *, max(if(_ts_is_true, value_column, NULL)) OVER (
               PARTITION BY series_key, _ts_restarts ORDER BY time_column, value_column
               ROWS BETWEEN {_RECENT_READINGS} PRECEDING AND 1 PRECEDING
           ) AS _ts_highest,
           CASE WHEN _ts_highest IS NOT NULL THEN (greatest(value_column, _ts_highest) - _ts_highest)::DOUBLE
                WHEN value_column < _ts_before / 2 THEN greatest(value_column::DOUBLE, 0) END AS _ts_gain
    FROM _ts_numbered
)
SELECT * EXCLUDE (_ts_is_true, _ts_before, _ts_most, _ts_restarts, _ts_highest, _ts_gain),
       CASE WHEN _ts_is_true AND _ts_since IS NOT NULL AND (_ts_gain > _ts_most) IS NOT TRUE THEN _ts_gain END AS _ts_rise
FROM _ts_risen;
"""


class Neighbours(NamedTuple):
    """Describes a macro to the planner: its ``parameters``, and the ``columns`` that it adds to each reading.

    The macro reads the next reading of the same key, and up to ``earlier_rows`` previous ones.
    """

    parameters: tuple[str, ...]
    columns: tuple[str, ...]
    earlier_rows: int


_COMMON = ("events", "series_key", "time_column", "value_column", "gap")
NEIGHBOUR_MACROS = {
    "_ts_next_readings": Neighbours((*_COMMON, "tie"), ("_ts_next_time", "_ts_next_value"), 0),
    "_ts_counter_steps": Neighbours(
        (*_COMMON, "max_rate"), ("_ts_since", "_ts_rise"), _RECENT_READINGS + _FALSE_READINGS + 2
    ),
}
