"""Defines sketches in plain SQL. Views store their values, so no constant or formula here may change.

Each DuckDB database of fluvial defines the `SKETCH_MACROS`. A sketch is stored as a sorted ``BIGINT[]``, or null if it has no
values. Each item is an entry ``slot * 2^44 + payload``:

    quantile sketch    slot > 0: a logarithmic bin       payload: how many values it has      merged by sum
    distinct sketch    slot < 0: a word of a bitmap      payload: 44 bits of that bitmap      merged by bit_or

The bins are those of DDSketch (Masson, Rim and Lee, 2019). The bitmap is that of probabilistic counting (Flajolet and Martin,
1985): each value sets one bit, in a level that is half as likely as the one before. Unlike the maxima of HyperLogLog, bits can
be counted, so a view takes a value back without keeping its input. `sketches` plans that. `views.nodes.quantiles` has the
same formulas for arrays.

A macro copies its argument to each mention, so ``invoke`` names it once. ``OVER`` also needs a body with only one aggregate.
"""

import sys

QUANTILE_SKETCH = "quantile_sketch"
SKETCH_AGGREGATES = (QUANTILE_SKETCH, "distinct_sketch", "merge_sketches")
PAYLOAD_BITS = 44
SLOT_STEP = 1 << PAYLOAD_BITS
PAYLOAD_MASK = SLOT_STEP - 1

# The ratio of the bounds of a bin. Its middle is within 0.02 / 2.02 = 0.99 % of both.
GROWTH = 1.02
# The distance of a bin from that of zero grows with its magnitude. The bins of all finite doubles are between 400 and 73,900.
BIN_OF_ONE = 38_000
BIN_OF_INFINITY = 74_000
SLOT_OF_ZERO = BIN_OF_INFINITY + 1
SLOT_OF_NAN = SLOT_OF_ZERO + BIN_OF_INFINITY + 1
# Undoes the rounding of a product such as 0.55 * 100, which would otherwise choose the next value.
RANK_MARGIN = 1e-15

# The standard error of a large count is about 70 % / sqrt(bits of a level), which is 0.44 %.
_LEVEL_BITS = 25_000
_LEVELS = 40

_QUANTILE_SLOT = f"""invoke(lambda __x: CASE
    WHEN isnan(__x) THEN {SLOT_OF_NAN}
    WHEN __x = 0 THEN {SLOT_OF_ZERO}
    WHEN isinf(__x) THEN {SLOT_OF_ZERO} + sign(__x)::BIGINT * {BIN_OF_INFINITY}
    ELSE {SLOT_OF_ZERO} + sign(__x)::BIGINT * ({BIN_OF_ONE} + ceil(ln(abs(__x)) / ln({GROWTH}::DOUBLE))::BIGINT)
END, x::DOUBLE)"""

_MIDDLE_OF_BIN = f"""CASE
    WHEN __bin = {SLOT_OF_NAN - SLOT_OF_ZERO} THEN 'NaN'::DOUBLE
    WHEN abs(__bin) = {BIN_OF_INFINITY} THEN sign(__bin) * 'Infinity'::DOUBLE
    WHEN __bin = 0 THEN 0
    WHEN __bin IS NOT NULL THEN sign(__bin) * least(
        exp((abs(__bin) - {BIN_OF_ONE}) * ln({GROWTH}::DOUBLE) + ln(2 / (1 + {GROWTH}::DOUBLE))), {sys.float_info.max}
    )
END"""

# DuckDB's hash() may change with its version, so this takes 63 bits of MD5. The trailing zeros of the upper 40 are the level.
_DISTINCT_ENTRY = f"""invoke(
    lambda __bit: (-1 - __bit // {PAYLOAD_BITS}) * {SLOT_STEP} + (1::BIGINT << (__bit % {PAYLOAD_BITS})),
    invoke(
        lambda __hash: bit_count(~(__hash >> 23) & ((__hash >> 23) - 1) & {(1 << (_LEVELS - 1)) - 1})::BIGINT * {_LEVEL_BITS}
            + __hash % {_LEVEL_BITS},
        (md5_number(x::VARCHAR) >> 65::UHUGEINT)::BIGINT
    )
)"""

# A run has the entries of one slot. It ends where the next entry has another one, and position 0 counts as an end. A slice
# would be shorter to write, but DuckDB then copies all entries for each run.
_RUN = "list_transform(range(__ends[__run] + 1, __end + 1), lambda __position: __entries[__position])"
_MERGE_SORTED = f"""invoke(
    lambda __ends: list_transform(__ends[2:], lambda __end, __run: CASE
        WHEN __entries[__end] < 0 THEN list_bit_or({_RUN})
        ELSE (list_sum({_RUN}) - (__end - __ends[__run] - 1)::HUGEINT * (__entries[__end] & ~{PAYLOAD_MASK}))::BIGINT
    END),
    list_filter(range(list_count(__entries) + 1), lambda __end:
        __entries[__end] >> {PAYLOAD_BITS} IS DISTINCT FROM __entries[__end + 1] >> {PAYLOAD_BITS}
    )
)"""

# Subtracts each count from the rank. Once that is used up, the result is the negated slot.
_FIND_SLOT = f"""-list_reduce(
    __sketch,
    lambda __rank, __entry: CASE
        WHEN __rank < 0 THEN __rank
        WHEN __rank <= __entry & {PAYLOAD_MASK} THEN -(__entry >> {PAYLOAD_BITS})
        ELSE __rank - (__entry & {PAYLOAD_MASK})
    END,
    greatest(1, ceil(__fraction * __count_values(__sketch) * (1 - {RANK_MARGIN}))::BIGINT)
)"""

# Finds the number of values for which as many bits are expected as are set. Both are in units of a level. 2^bits - 1 is
# nearly proportional to that number, so a few corrections by the ratio of the two converge.
_ESTIMATE_DISTINCT = f"""invoke(
    lambda __guess: round({_LEVEL_BITS} * list_reduce(
        range(6)::DOUBLE[],
        lambda __values, __step: __values * __guess / (
            2 ** list_sum(list_transform(range({_LEVELS}), lambda __level: 1 - exp(-__values / 2 ** (__level + 1)))) - 1
        ),
        __guess
    ))::BIGINT,
    2 ** (list_sum(list_transform(__sketch, lambda __entry: bit_count(__entry & {PAYLOAD_MASK}))) / {_LEVEL_BITS}) - 1
)"""

# Casting one of these to a number fails with its text. error() would have a nicer message, but DuckDB allows neither TRY around
# it, nor a reference to the alias of its expression, as in HAVING p95 > 100.
_NO_SKETCH = (
    "concat('this list is not a sketch of one kind: use the results of either quantile_sketch or distinct_sketch')"
)
_WRONG_FRACTION = "concat('sketch_quantile needs a fraction from 0 to 1: write 0.95 for 95 %')"
_WRONG_KIND = "concat('sketch_quantile has got a distinct sketch: use sketch_count, or store a quantile_sketch')"

# What follows the name in CREATE MACRO. Each comes after those that it calls. A declaration can replace a public name, so
# none of them calls one.
SKETCH_MACROS = {
    "__quantile_slot": f"(x) AS {_QUANTILE_SLOT}",
    "__middle_of_slot": f"(slot) AS invoke(lambda __bin: {_MIDDLE_OF_BIN}, slot - {SLOT_OF_ZERO})",
    "__distinct_entry": f"(x) AS {_DISTINCT_ENTRY}",
    "__split_entry": f"""(entry) AS CASE
        WHEN entry < 0 THEN list_filter(
            list_transform(range({PAYLOAD_BITS}), lambda __bit: entry & (~{PAYLOAD_MASK} | (1::BIGINT << __bit))),
            lambda __part: __part & {PAYLOAD_MASK} <> 0
        )
        ELSE [entry]
    END""",
    "__check_sketch": f"""(entries) AS invoke(lambda __checked: CASE
        WHEN __checked[-1] < 0 OR __checked[1] >= {SLOT_STEP} THEN __checked
        WHEN len(__checked) > 0 THEN [{_NO_SKETCH}::BIGINT]
    END, entries)""",
    "__sort_entries": "(entries) AS __check_sketch(list_sort(entries))",
    "__merge_entries": f"(entries) AS __check_sketch(invoke(lambda __entries: {_MERGE_SORTED}, list_sort(entries)))",
    "__count_values": f"(sketch) AS list_sum(list_transform(sketch, lambda __item: __item & {PAYLOAD_MASK}))::BIGINT",
    "quantile_sketch": f"""(x DOUBLE) AS list_transform(
        map_entries(histogram(__quantile_slot(x))), lambda __bin: __bin['key'] * {SLOT_STEP} + __bin['value']::BIGINT
    )""",
    "distinct_sketch": "(x) AS __merge_entries(list(DISTINCT __distinct_entry(x)))",
    "merge_sketches": "(sketch BIGINT[]) AS __merge_entries(flatten(list(sketch)))",
    "sketch_quantile": f"""(sketch BIGINT[], fraction DOUBLE) AS invoke(lambda __sketch, __fraction: CASE
        WHEN __fraction NOT BETWEEN 0 AND 1 THEN {_WRONG_FRACTION}::DOUBLE
        WHEN __sketch[1] < 0 THEN {_WRONG_KIND}::DOUBLE
        WHEN __fraction IS NOT NULL THEN __middle_of_slot({_FIND_SLOT})
    END, __check_sketch(sketch), fraction::DOUBLE)""",
    "sketch_count": f"""(sketch BIGINT[]) AS invoke(lambda __sketch: CASE
        WHEN __sketch[1] < 0 THEN {_ESTIMATE_DISTINCT}
        ELSE coalesce(__count_values(__sketch), 0)
    END, __check_sketch(sketch))""",
}
