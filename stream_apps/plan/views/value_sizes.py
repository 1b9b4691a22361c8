"""Formulas for the size of the results of SQL functions that can be far larger than their arguments, such as ``repeat``.

`metering` puts these into a statement, so that it can refuse a value before DuckDB builds it. A `Formula` takes the syntax trees
of a call's arguments, and returns SQL for the size in bytes. In that SQL, ``__a0`` is the first argument, and so on.
``__bytes(x)`` is the size of a value, and ``__number(x)`` is a number, time or interval as a double.
"""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from itertools import count

from fluvial.stream_apps.plan.views.syntax import Tree, function_of, integer_of, signature, walk

# Values up to this size are not counted, so most statements never call the meter.
SMALL_BYTES = 256
ITEM_BYTES = 16

_PRINTF_FIELD = r"%[^a-zA-Z%]*[a-zA-Z%]"
_FORMAT_FIELD = r"\{\{|\{(?:[^{}]|\{[^{}]*\})*\}"

# Returns None if the literals among the arguments show that the result is small.
Formula = Callable[[Sequence[Tree]], str | None]


def text_of(expression: Tree) -> str | None:
    """Return the value of a string literal; None for anything else."""
    literal = expression.get("literal", {})
    return str(literal["text"]) if literal.get("kind") == "STRING" else None


def measure_arguments(arguments: Sequence[Tree]) -> str:
    """Return the formula for the size of all arguments together."""
    # Measuring a list copies it, so equal arguments are measured once.
    signatures = list(map(signature, arguments))
    counts = Counter(map(signatures.index, signatures))
    sizes = ", ".join(f"{copies} * __bytes(__a{number})" for number, copies in counts.items())
    # A chain of additions would be nested too deeply for a call with many arguments.
    return f"list_sum([{sizes}])" if len(counts) > 1 else sizes


def _measure_copies(arguments: Sequence[Tree]) -> str | None:
    reads_column = any(part.get("class") == "COLUMN_REF" for part in walk(list(arguments)))
    return measure_arguments(arguments) if reads_column else None


def _measure_range(arguments: Sequence[Tree]) -> str:
    distance = "__number(__a0)" if len(arguments) == 1 else "__number(__a1) - __number(__a0)"
    step = "nullif(__number(__a2), 0)" if len(arguments) == 3 else "1"
    return f"8 * ({distance}) / {step}"


def _measure_repeat(_: Sequence[Tree]) -> str:
    return f"__number(__a1) * greatest(__bytes(__a0), if(typeof(__a0) LIKE '%]', {ITEM_BYTES}, 0))"


def _measure_padding(arguments: Sequence[Tree]) -> str | None:
    width = integer_of(arguments[1]) if len(arguments) > 1 else None
    if width is not None and width <= SMALL_BYTES:
        return None
    return "__number(__a1) * strlen(__a2) / nullif(length(__a2), 0)"


def _measure_resize(arguments: Sequence[Tree]) -> str:
    filler = "__bytes(__a2)" if len(arguments) == 3 else "0"
    return f"__number(__a1) * greatest({filler}, {ITEM_BYTES})"


def _has_short_replacement(arguments: Sequence[Tree]) -> bool:
    """Return whether a text grows by a small factor at most. The factors of nested calls would multiply."""
    replacement = text_of(arguments[2])
    is_nested = any(function_of(part) in SCALAR_FORMULAS for part in walk(arguments[0]))
    return replacement is not None and len(replacement) <= (1 if is_nested else ITEM_BYTES)


def _measure_replace(arguments: Sequence[Tree]) -> str | None:
    if len(arguments) < 3 or _has_short_replacement(arguments):
        return None
    matches = "(__bytes(__a0) - strlen(replace(__a0, __a1, ''))) / nullif(strlen(__a1), 0)"
    return _refine("__bytes(__a0) * strlen(__a2)", f"{matches} * (strlen(__a2) - strlen(__a1))")


def _measure_regexp_replace(arguments: Sequence[Tree]) -> str | None:
    if len(arguments) < 3 or _has_short_replacement(arguments):
        return None
    matches = "1"
    if len(arguments) == 4:
        matches = "strlen(regexp_replace(__a0, __a1, 'x', __a3)) - strlen(regexp_replace(__a0, __a1, '', __a3))"
    group_references = r"strlen(__a2) - strlen(replace(__a2, '\', ''))"
    growth = f"({matches}) * __bytes(__a2) + ({group_references}) * __bytes(__a0)"
    return _refine("(__bytes(__a0) + 1) * strlen(__a2)", growth)


def _refine(upper_bound: str, expensive_formula: str) -> str:
    """Return SQL that only evaluates the exact, expensive formula if the cheap upper bound is large."""
    return f"CASE WHEN {upper_bound} <= {4 * SMALL_BYTES} THEN {upper_bound} ELSE {expensive_formula} END"


def _measure_joined_list(arguments: Sequence[Tree]) -> str | None:
    separator = text_of(arguments[-1])
    if len(arguments) == 1 or (separator is not None and len(separator) <= 2 * ITEM_BYTES):
        return None
    return f"len(__a0) * __bytes(__a{len(arguments) - 1})"


def _measure_printf(arguments: Sequence[Tree]) -> str | None:
    template = text_of(arguments[0])
    if template is None:
        return _measure_any_template(arguments, _PRINTF_FIELD, r"%[^a-zA-Z%]*\*")
    fields = [field for field in re.findall(_PRINTF_FIELD, template) if field != "%%"]
    positions = count(1)
    width_arguments = []
    for field in fields:
        width_arguments += [next(positions) for _ in range(field.count("*"))]
        next(positions)
    return _add_widths(fields, width_arguments)


def _measure_format(arguments: Sequence[Tree]) -> str | None:
    template = text_of(arguments[0])
    if template is None:
        return _measure_any_template(arguments, _FORMAT_FIELD, r":[^{}]*\{")
    fields = [field for field in re.findall(_FORMAT_FIELD, template) if field != "{{"]
    positions = count(1)
    width_arguments = []
    for field in fields:
        next(positions)
        indexes = re.findall(r"\{(\d{0,9})\}", field[1:])
        width_arguments += [int(index) + 1 if index else next(positions) for index in indexes]
    return _add_widths(fields, width_arguments)


def _add_widths(fields: Sequence[str], width_arguments: Sequence[int]) -> str | None:
    """Return the formula for the widths of a template's fields. ``width_arguments`` numbers the arguments that give one."""
    literal_widths = sum(map(int, re.findall(r"\d{1,18}", " ".join(fields))))
    if literal_widths <= SMALL_BYTES and not width_arguments:
        return None
    return " + ".join([str(literal_widths), *(f"abs(__number(__a{number}))" for number in width_arguments)])


def _measure_any_template(arguments: Sequence[Tree], field_pattern: str, width_argument_pattern: str) -> str:
    """Return an upper bound for a template that is data: each of its fields may use any argument."""
    fields = f"regexp_extract_all(__a0, '{field_pattern}')"
    literal_widths = rf"coalesce(list_sum(TRY_CAST(regexp_extract_all({fields}::VARCHAR, '\d+') AS DOUBLE[])), 0)"
    numbers = ", ".join(f"abs(TRY_CAST(__a{number} AS DOUBLE))" for number in range(len(arguments)))
    width = f"if(regexp_matches(__a0, '{width_argument_pattern}'), greatest(0, {numbers}), 0)"
    return f"{literal_widths} + len({fields}) * ({measure_arguments(arguments)} - __bytes(__a0) + {width})"


def _measure_selection(_: Sequence[Tree]) -> str:
    return "list_sum(list_select(list_transform(__a0, lambda __item: __bytes(__item)), __a1))"


SCALAR_FORMULAS: dict[str, Formula] = {
    **dict.fromkeys(("range", "generate_series"), _measure_range),
    **dict.fromkeys(("lpad", "rpad"), _measure_padding),
    **dict.fromkeys(("list_resize", "array_resize"), _measure_resize),
    **dict.fromkeys(("list_select", "array_select"), _measure_selection),
    **dict.fromkeys(
        ("array_to_string", "aggregate", "list_aggr", "list_aggregate", "array_aggr", "array_aggregate"),
        _measure_joined_list,
    ),
    "repeat": _measure_repeat,
    "replace": _measure_replace,
    "regexp_replace": _measure_regexp_replace,
    "printf": _measure_printf,
    "format": _measure_format,
    "bitstring": lambda _: "__number(__a1)",
    "equi_width_bins": lambda _: "8 * __number(__a2)",
}
# A table function streams its rows. They count like a list nevertheless, or one row could keep a worker busy for days.
TABLE_FORMULAS: dict[str, Formula] = {
    **dict.fromkeys(("range", "generate_series"), _measure_range),
    "hop": lambda _: "8 * __number(__a1) / nullif(__number(__a2), 0)",
}
# These at most add up their arguments. That only matters if a statement repeats large values, or is recursive.
COPY_FORMULAS: dict[str, Formula] = {
    **dict.fromkeys(
        ("||", "concat", "concat_ws", "flatten", "list_value", "list_pack", "array_value"), _measure_copies
    ),
    **dict.fromkeys(("list_concat", "list_cat", "array_concat", "array_cat", "list_zip", "array_zip"), _measure_copies),
    **dict.fromkeys(("list_append", "list_prepend", "array_append", "array_prepend"), _measure_copies),
}
