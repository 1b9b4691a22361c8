"""Replaces the table functions ``hold``, ``increase`` and ``resample`` by plain SQL. That text is their meaning.

All three take the span from one reading to the next, and cut it at the edges of windows. The spans come from the macros in
`SERIES_MACROS`, which read only a few neighbours of each reading. No span is longer than ``max_gap``, so a new reading can only
change the windows near it, and views can forget the older ones.

They are no macros of DuckDB, because a macro cannot name a column after its argument.

A "reading" here is a row of the input, with a key and a time. ``hold`` gives each window the readings that were in force during
it, with their seconds. ``increase`` divides the rise of a counter among the windows. ``resample`` gives the value at the start of
each window. Calls are read from SQL tokens, so that readers' statements can be expanded too. Internal columns begin with
``_ts_``.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn

from fluvial.stream_apps.declare.sql.definitions import Location
from fluvial.stream_apps.declare.sql.tokens import Token, tokenize

DEFAULT_MAX_GAP = "INTERVAL 31 DAY"
# The required parameters of each function, and the optional ones.
SERIES_FUNCTIONS = {
    "hold": (("table", "key", "time", "size"), ("max_gap", "zone")),
    "increase": (("table", "key", "time", "value", "size"), ("max_gap", "max_rate", "zone")),
    "resample": (("table", "key", "time", "value", "size"), ("method", "max_gap", "zone")),
}
_STATEMENT = Location("statement")
_BOUNDS = ("window_start", "window_end")


@dataclass(frozen=True, slots=True)
class SeriesCall:
    """A call with valid parameters. ``arguments`` has the tokens of each, by the name of its parameter."""

    function: str
    arguments: Mapping[str, Sequence[Token]]

    def print(self, parameter: str, default: str = "") -> str:
        """Return the SQL of an argument in parentheses, or ``default`` if the call lacks it."""
        return f"({_join(self.arguments[parameter])})" if parameter in self.arguments else default


def expand_series(
    text: str, own_names: Collection[str] = (), table_parameters: Collection[str] = (), start: Location = _STATEMENT
) -> str:
    """Return SQL in which each call is a subquery. All lines keep their numbers.

    Args:
        text: a statement, or the body of a macro with some ``table_parameters``.
        own_names: the user's macros and functions, which take precedence.
        start: where the text begins.

    Raises:
        PipelineError: a call has the wrong arguments.
    """
    tokens = tokenize(text, start)
    parts = []
    end = 0
    for first, last in _find_calls(tokens, SERIES_FUNCTIONS.keys() - set(own_names)):
        call = read_call(tokens[first : last + 1])
        [table] = call.arguments["table"]
        query = print_series(call, f"query_table({table.text})" if table.name.lower() in table_parameters else "")
        line_ends = "\n" * text.count("\n", tokens[first].start, tokens[last].start)
        parts += [text[end : tokens[first].start], f"({query}{line_ends})"]
        end = tokens[last].start + 1
    return "".join([*parts, text[end:]])


def _find_calls(tokens: Sequence[Token], names: Collection[str]) -> Iterator[tuple[int, int]]:
    """Yield the first and last token of each call. A ``WITH`` query with a list of columns looks alike."""
    last = 0
    for first, token in enumerate(tokens[:-1]):
        is_call = first > last and token.name.lower() in names and tokens[first + 1].text == "("
        if is_call and tokens[first - 1].word in ("FROM", "JOIN", ","):
            last = _skip_brackets(tokens, first + 1)
            following = "".join(one.word for one in tokens[last + 1 : last + 3])
            if tokens[last].text == ")" and following not in ("AS(", "ASMATERIALIZED", "ASNOT"):
                yield first, last


def _skip_brackets(tokens: Sequence[Token], start: int) -> int:
    """Return the index of the bracket that closes a token; its own if it opens none, and the last if none closes it."""
    depth = 0
    for index in range(start, len(tokens)):
        depth += (tokens[index].text in ("(", "[", "{")) - (tokens[index].text in (")", "]", "}"))
        if depth <= 0:
            return index
    return len(tokens) - 1


def _split_list(tokens: Sequence[Token]) -> list[Sequence[Token]]:
    """Return the items between a pair of brackets."""
    items = []
    start = index = 1
    while index < len(tokens):
        if tokens[index].text == "," or index == len(tokens) - 1:
            items.append(tokens[start:index])
            start = index + 1
        index = _skip_brackets(tokens, index) + 1
    return items


def _join(tokens: Sequence[Token]) -> str:
    return " ".join(token.text for token in tokens)


def read_call(tokens: Sequence[Token]) -> SeriesCall:
    """Parse the tokens of a call. Raises `PipelineError` if it has the wrong arguments."""
    function = tokens[0].name.lower()
    required, optional = SERIES_FUNCTIONS[function]

    def refuse(problem: str) -> NoReturn:
        usage = ", ".join([*required, *(f"{name} := …" for name in optional)])
        tokens[0].location.refuse(f"{function}() {problem}", f"write {function}({usage}); the named ones are optional")

    arguments: dict[str, Sequence[Token]] = {}
    for number, item in enumerate(_split_list(tokens[1:])):
        is_named = len(item) > 2 and item[1].text in (":=", "=>")
        if not is_named and number >= len(required):
            refuse("has too many arguments without a name")
        name = item[0].name.lower() if is_named else required[number]
        if name in arguments or name not in (*required, *optional):
            refuse(f"has {name} twice" if name in arguments else f"has no parameter {name}")
        arguments[name] = item[2:] if is_named else item
    for name in (name for name in required if not arguments.get(name)):
        refuse(f"lacks its {name}")
    if len(arguments["table"]) > 1 or arguments["table"][0].kind.endswith("const"):
        refuse("needs the name of a table, view or WITH query as its first argument")
    if "method" in arguments and _join(arguments["method"]).lower() not in ("'last'", "'linear'"):
        refuse("has only the methods 'last' and 'linear'")
    return SeriesCall(function, arguments)


class Windows:
    """Writes the SQL for the windows of a call. Windows shorter than a day have equal lengths, also when clocks change."""

    def __init__(self, call: SeriesCall) -> None:
        self.size = f"{call.print('size')}::INTERVAL"
        self._zone = call.print("zone")

    def start(self, time: str) -> str:
        """Return the start of the window of a time."""
        return f"time_bucket({', '.join(filter(None, (self.size, time, self._zone)))})"

    def advance(self, start: str, steps: str) -> str:
        """Return the start of a later window."""
        zone = self._zone or "'UTC'"
        by_length = f"make_timestamptz(epoch_us({start}) + epoch_us({self.size}) * ({steps}))"
        by_calendar = f"timezone({zone}, timezone({zone}, {start}) + {self.size} * ({steps}))"
        return f"CASE WHEN {self.size} < INTERVAL 1 DAY THEN {by_length} ELSE {by_calendar} END"

    def count(self, start: str, until: str) -> str:
        """Return at least the number of windows from a start until a time. A day or a month can be a tenth shorter."""
        shortest = f"epoch_us({self.size}) * CASE WHEN {self.size} < INTERVAL 1 DAY THEN 1 ELSE 0.9 END"
        return f"greatest(1, ceil((epoch_us({until}) - epoch_us({start})) / ({shortest}))::BIGINT)"

    def cut(self, spans: str, steps: str, earliest: str, latest: str) -> str:
        """Return a query with a row for each window of each span, from the window at ``_ts_first`` on.

        ``steps`` is the number of windows. ``earliest`` and ``latest`` are times that bound their starts. All arguments are SQL.
        """
        start = f"_ts_within({self.advance('_ts_first', '_ts_step')}, {self.start(earliest)}, {latest})"
        numbered = f"SELECT *, unnest(range({steps})) AS _ts_step FROM {spans}"
        return f"SELECT * EXCLUDE (_ts_step), {start} AS window_start FROM ({numbered})"

    def add_end(self, pieces: str) -> str:
        """Return rows that also have the ends of their windows."""
        latest = f"window_start + {self.size} + INTERVAL 4 DAY"
        return f"SELECT *, _ts_within({self.advance('window_start', '1')}, window_start, {latest}) AS window_end FROM {pieces}"


def print_series(call: SeriesCall, table: str = "") -> str:
    """Return the query of a call, in one line. ``table`` replaces its first argument."""
    printer = {"hold": _print_hold, "increase": _print_increase, "resample": _print_resample}[call.function]
    return printer(call, Windows(call), table or call.arguments["table"][0].text)


def _print_hold(call: SeriesCall, windows: Windows, table: str) -> str:
    own_columns = f"COLUMNS(lambda name: lower(name) NOT IN {(*_BOUNDS, 'seconds')})"
    readings = _print_readings(call, table, own_columns, "NULL::DOUBLE")
    pieces = _print_held_pieces(call, windows, readings, f"< {windows.start('now()')}")
    seconds = "(epoch_us(least(_ts_until, window_end)) - epoch_us(greatest(_ts_time, window_start))) / 1e6"
    own = "* EXCLUDE (_ts_time, _ts_value, _ts_next_time, _ts_next_value, _ts_until, _ts_first)"
    return f"SELECT {own}, {seconds} AS seconds FROM ({windows.add_end(f'({pieces})')}) WHERE seconds > 0"


def _print_resample(call: SeriesCall, windows: Windows, table: str) -> str:
    """Return the query of ``resample``, which holds the last value or interpolates linearly."""
    readings = _print_readings(call, table, "", f"{call.print('value')}::DOUBLE")
    value = "_ts_value"
    if call.print("method").lower() == "('linear')":
        until = "coalesce(_ts_next_time, _ts_time + INTERVAL 1 MICROSECOND)"
        spans = f"(SELECT *, {until} AS _ts_until, {windows.start('_ts_time')} AS _ts_first FROM {_print_next(call)})"
        pieces = windows.cut(
            spans, windows.count("_ts_first", "_ts_until"), "_ts_time", f"_ts_time + {_print_gap(call)}"
        )
        pieces = f"WITH _ts_readings AS NOT MATERIALIZED ({readings}) {pieces}"
        share = "(epoch_us(window_start) - epoch_us(_ts_time)) / (epoch_us(_ts_until) - epoch_us(_ts_time))"
        value = f"_ts_value + coalesce((_ts_next_value - _ts_value) * {share}, 0)"
    else:
        pieces = _print_held_pieces(call, windows, readings, "<= now()")
    name = _name_column(call.arguments["value"], "value")
    return (
        f"SELECT {_print_keys(call)}, window_start, window_end, {value} AS {name} "
        f"FROM ({windows.add_end(f'({pieces})')}) WHERE window_start >= _ts_time AND window_start < _ts_until"
    )


def _print_held_pieces(call: SeriesCall, windows: Windows, readings: str, is_due: str) -> str:
    """Return the windows in which each reading holds. Without a next reading, these are those whose start ``is_due``.

    A view can only compare stored rows with the clock. To store few, it cuts such a span into chunks of 1, 2, 4, … windows, and
    only a chunk that has begun into its windows.
    """
    latest = f"_ts_time + {_print_gap(call)}"
    until = f"coalesce(_ts_next_time, {latest})"
    spans = f"SELECT *, {until} AS _ts_until, {windows.start('_ts_time')} AS _ts_first FROM {_print_next(call)}"
    count = windows.count("_ts_first", "_ts_until")
    closed = windows.cut("(FROM _ts_spans WHERE _ts_next_time IS NOT NULL)", count, "_ts_time", latest)
    chunk_start = (
        f"_ts_within({windows.advance('_ts_first', '(1 << _ts_chunk) - 1')}, {windows.start('_ts_time')}, {latest})"
    )
    numbers = f"unnest(range(floor(log2({count}))::BIGINT + 1)) AS _ts_chunk"
    numbered = f"SELECT *, {numbers} FROM _ts_spans WHERE _ts_next_time IS NULL"
    chunks = f"SELECT * EXCLUDE (_ts_first), {chunk_start} AS _ts_first FROM ({numbered})"
    begun = f"(FROM ({chunks}) WHERE _ts_first < _ts_until AND _ts_first {is_due})"
    opened = windows.cut(begun, f"least(1 << _ts_chunk, {count})", "_ts_first", latest)
    return (
        f"WITH _ts_readings AS NOT MATERIALIZED ({readings}), _ts_spans AS NOT MATERIALIZED ({spans}) "
        f"{closed} UNION ALL SELECT * EXCLUDE (_ts_chunk) FROM ({opened}) WHERE window_start {is_due}"
    )


def _print_increase(call: SeriesCall, windows: Windows, table: str) -> str:
    """Return the query of ``increase``.

    Without ``max_gap``, no increase is lost: if readings are more than the default gap apart, all of the rise counts in that last
    gap.
    """
    gap = _print_gap(call)
    readings = _print_readings(call, table, "", call.print("value"))
    keys = ", ".join(_name_keys(call))
    steps = f"_ts_counter_steps(_ts_readings, ({keys}), _ts_time, _ts_value, {gap}, {call.print('max_rate', 'NULL')})"
    is_known = f" AND _ts_since >= _ts_time - {gap}" if "max_gap" in call.arguments else ""
    spans = (
        f"(SELECT *, greatest(_ts_since, _ts_time - {gap}) AS _ts_from, {windows.start('_ts_from')} AS _ts_first "
        f"FROM {steps} WHERE _ts_rise IS NOT NULL{is_known})"
    )
    pieces = windows.cut(spans, windows.count("_ts_first", "_ts_time"), f"_ts_time - {gap}", "_ts_time")
    micros = "(epoch_us(least(_ts_time, window_end)) - epoch_us(greatest(_ts_from, window_start)))"
    increase = f"if(_ts_from = _ts_time, _ts_rise, _ts_rise * {micros} / (epoch_us(_ts_time) - epoch_us(_ts_from)))"
    return (
        f"WITH _ts_readings AS NOT MATERIALIZED ({readings}) "
        f"SELECT {_print_keys(call)}, window_start, window_end, {increase} AS increase, {micros} / 1e6 AS seconds "
        f"FROM ({windows.add_end(f'({pieces})')}) WHERE window_start < _ts_time OR _ts_from = _ts_time"
    )


def _print_readings(call: SeriesCall, table: str, further_columns: str, value: str) -> str:
    keys = (
        f"{_join(key)} AS {name}"
        for key, name in zip(_list_keys(call), _name_keys(call), strict=True)
        if not further_columns
    )
    columns = [further_columns, *keys, f"{call.print('time')}::TIMESTAMPTZ AS _ts_time", f"{value} AS _ts_value"]
    has_value = " AND isfinite(_ts_value)" if "value" in call.arguments else ""
    return f"SELECT {', '.join(filter(None, columns))} FROM {table} WHERE isfinite(_ts_time){has_value}"


def _print_next(call: SeriesCall) -> str:
    return f"_ts_next_readings(_ts_readings, ({', '.join(_name_keys(call))}), _ts_time, _ts_value, {_print_gap(call)}, NULL)"


def _print_gap(call: SeriesCall) -> str:
    return f"{call.print('max_gap', f'({DEFAULT_MAX_GAP})')}::INTERVAL"


def _list_keys(call: SeriesCall) -> list[Sequence[Token]]:
    """Return the tokens of each key column. Several are written as ``(site, meter)``, or by DuckDB as ``"row"(site, meter)``."""
    tokens = call.arguments["key"]
    words = [token.name.lower() for token in tokens]
    listed = tokens[words.index("(") :] if words[:2] == ["row", "("] or words[0] == "(" else ()
    return _split_list(listed) if listed and _skip_brackets(listed, 0) == len(listed) - 1 else [tokens]


def _name_keys(call: SeriesCall) -> list[str]:
    """Return the SQL by which the generated query refers to each key column.

    ``hold`` keeps the columns of the readings, and uses these instead of copies, so that a filter on the key limits what is read.
    """
    if call.function == "hold":
        return list(map(_join, _list_keys(call)))
    return [f"_ts_key{number}" for number in range(len(_list_keys(call)))]


def _print_keys(call: SeriesCall) -> str:
    keys = enumerate(_list_keys(call))
    return ", ".join(f"_ts_key{number} AS {_name_column(key, f'key{number + 1}')}" for number, key in keys)


def _name_column(expression: Sequence[Token], default: str) -> str:
    is_name = all(token.kind in ("identifier", "keyword") for token in expression[::2])
    return expression[-1].text if is_name and all(token.text == "." for token in expression[1::2]) else default
