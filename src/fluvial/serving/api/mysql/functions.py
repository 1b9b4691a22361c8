"""MySQL's functions as macros of DuckDB, where DuckDB lacks them or means something else by their names.

The tables below map a signature to the body of its macro, whose name gets `PREFIX`. `translation` replaces calls with these
macros, and sends their DDL with the statement. DuckDB expands them in the sandbox, which has limits on time and memory. Expanding
them in the API would copy their arguments, which takes exponential time for nested calls.

``tests/unit/serving/sql/test_mysql_dialect.py`` compares the values with those of a MariaDB server.
"""

import re
from collections.abc import Iterable

PREFIX = "mysql_"

_MICROSECONDS = {"microsecond": 1, "second": 10**6, "minute": 60 * 10**6, "hour": 3_600 * 10**6}
_MICROSECONDS |= {"day": 86_400 * 10**6, "week": 7 * 86_400 * 10**6}
_MONTHS = {"month": 1, "quarter": 3, "year": 12}
UNITS = frozenset({*_MICROSECONDS, *_MONTHS})

_TIMES = {
    **{
        f"{part}(t)": f"if(typeof(t) = 'INTERVAL', {part}(TRY_CAST(t AS INTERVAL)), {part}(t::TIMESTAMP))"
        for part in ("year", "quarter", "month", "day")
    },
    **{
        f"{part}(t)": f"if(typeof(t) = 'INTERVAL', {part}(TRY_CAST(t AS INTERVAL)), {part}(mysql_time(t)))"
        for part in ("hour", "minute", "second")
    },
    **{
        f"{p}(t)": f"{p}(t::DATE)"
        for p in ("dayofmonth", "dayofyear", "weekofyear", "dayname", "monthname", "last_day")
    },
    "time(t)": "coalesce(TRY_CAST(t AS TIMESTAMP)::TIME, t::VARCHAR::TIME)",
    "timestamp(t)": "t::TIMESTAMP",
    "interval(n)": "if(typeof(n) = 'INTERVAL', TRY_CAST(n AS INTERVAL), mysql_days(TRY_CAST(n AS DOUBLE)))",
    "microsecond(t)": "microsecond(mysql_time(t)) % 1000000",
    "time_to_sec(t)": "epoch(mysql_time(t))",
    "dayofweek(t)": "dayofweek(t::DATE) + 1",
    "weekday(t)": "isodow(t::DATE) - 1",
    # Weeks begin on Monday in odd modes, otherwise on Sunday. One day of a week decides to which year it belongs: the fourth
    # in modes 1, 3, 4 and 6, otherwise the first.
    "deciding_day(d, m)": "d - ((dayofweek(d) + 7 - (m & 1)) % 7 - if((m & 7) IN (1, 3, 4, 6), 3, 0))::INTEGER",
    "week_in(d, y)": "(d - make_date(y, 1, 1) + 7) // 7",
    "week(t)": "strftime(t::DATE, '%U')::INTEGER",
    # Modes 0, 1, 4 and 5 count in the year of the date itself, from week 0.
    "week(t, m)": """mysql_week_in(mysql_deciding_day(t::DATE, m),
        year(if((m & 2) = 0, t::DATE, mysql_deciding_day(t::DATE, m))))""",
    "year_and_week(d)": "100 * year(d) + mysql_week_in(d, year(d))",
    "yearweek(t)": "mysql_year_and_week(mysql_deciding_day(t::DATE, 0))",
    "yearweek(t, m)": "mysql_year_and_week(mysql_deciding_day(t::DATE, m))",
    "datediff(a, b)": "a::DATE - b::DATE",
    "to_days(t)": "t::DATE - DATE '1970-01-01' + 719528",
    "from_days(n)": "DATE '1970-01-01' + (n - 719528)::INTEGER",
    "makedate(y, n)": "CASE WHEN n > 0 THEN make_date(y, 1, 1) + n::INTEGER - 1 END",
    "unix_timestamp()": "epoch_ms(now()) // 1000",
    "unix_timestamp(t)": "floor(epoch(t::TIMESTAMPTZ))::BIGINT",
    "from_unixtime(n)": "CASE WHEN n >= 0 THEN to_timestamp(n) END",
    "now()": "to_timestamp(epoch_ms(now()) // 1000)",
    "now(digits)": "to_timestamp(trunc(epoch(now()), digits))",
    "utc_timestamp()": "timezone('UTC', mysql_now())",
    "utc_timestamp(digits)": "timezone('UTC', mysql_now(digits))",
    "utc_date()": "mysql_utc_timestamp()::DATE",
    "utc_time()": "mysql_utc_timestamp()::TIME",
    "curtime()": "mysql_now()::TIMESTAMP::TIME",
    "zone(z)": r"regexp_replace(z, '^([+-])0?(\d):', '\10\2:').regexp_replace('^[+-]', 'GMT\0')",
    "instant(t, z)": "if(upper(z) = 'SYSTEM', t::TIMESTAMPTZ, timezone(mysql_zone(z), t::TIMESTAMP))",
    "convert_tz(t, a, b)": """if(upper(b) = 'SYSTEM', mysql_instant(t, a)::TIMESTAMP,
        timezone(mysql_zone(b), mysql_instant(t, a)))""",
    # TIMESTAMPDIFF counts whole units on the clock. A month is whole when the same day and time is reached.
    "since_first(t)": "epoch_us(t) - epoch_us(date_trunc('month', t))",
    "whole_months(a, b)": "date_diff('month', a, b) - (mysql_since_first(b) < mysql_since_first(a))::INTEGER",
    "signed_months(a, b)": "if(a <= b, mysql_whole_months(a, b), -mysql_whole_months(b, a))",
    **{f"{u}s_between(a, b)": f"mysql_signed_months(a::TIMESTAMP, b::TIMESTAMP) // {n}" for u, n in _MONTHS.items()},
    **{
        f"{unit}s_between(a, b)": f"(epoch_us(b::TIMESTAMP) - epoch_us(a::TIMESTAMP)) // {length}"
        for unit, length in _MICROSECONDS.items()
    },
    **{f"{unit}s(n)": f"INTERVAL (round(n::DOUBLE)) {unit}" for unit in sorted(UNITS - {"second"})},
    "seconds(n)": "to_seconds(n::DOUBLE)",
    # The parts of DATE_FORMAT that strftime lacks.
    "format_time(t, f)": "strftime(t::TIMESTAMP, f)",
    "format_week(t, m)": "printf('%02d', mysql_week(t, m))",
    "format_week_year(t, m)": "year(mysql_deciding_day(t::DATE, m))::VARCHAR",
    "format_ordinal(t)": """day(t::DATE) || if(day(t::DATE) IN (1, 2, 3, 21, 22, 23, 31),
        ['st', 'nd', 'rd'][day(t::DATE) % 10], 'th')""",
}
_NUMBERS = {
    **{f"{name}(x)": f"CASE WHEN x > 0 THEN {name}(x) END" for name in ("ln", "log2", "log10")},
    **{f"{name}(x)": f"CASE WHEN abs(x) <= 1 THEN {name}(x) END" for name in ("asin", "acos")},
    "atan(y, x)": "atan2(y, x)",
    "bit_not(x)": "~(x::UBIGINT)",
    "bit_count(x)": "bit_count(x::BIGINT)",
    "log(x)": "mysql_ln(x)",
    "log(b, x)": "mysql_ln(x) / nullif(mysql_ln(b), 0)",
    "sqrt(x)": "CASE WHEN x >= 0 THEN sqrt(x) END",
    "div(a, b)": """CASE WHEN typeof(a + b) LIKE 'DECIMAL%' THEN round((a - a % nullif(b, 0)) / b)::HUGEINT
        ELSE trunc(a // nullif(b, 0))::HUGEINT END""",
    "truncate(x, digits)": "trunc(x, digits::INTEGER)",
    # Halves of floating-point numbers go to the even neighbour, those of decimals away from zero.
    "is_half_above_even(x, digits)": "typeof(x) IN ('DOUBLE', 'FLOAT') AND abs(x * pow(10, digits)) % 2 = 0.5",
    "round(x)": "if(mysql_is_half_above_even(x, 0), trunc(x), round(x))",
    "round(x, digits)": "if(mysql_is_half_above_even(x, digits), trunc(x, digits), round(x, digits))",
    "signed(x)": r"if(typeof(x) = 'VARCHAR', regexp_replace(x::VARCHAR, '\.\d*$', '')::BIGINT, x::BIGINT)",
    # These get all arguments as one list.
    "greatest(items)": "CASE WHEN list_count(items) = len(items) THEN list_max(items) END",
    "least(items)": "CASE WHEN list_count(items) = len(items) THEN list_min(items) END",
    "field(items)": "if(items[1] IS NULL, 0, coalesce(list_position(items[2:], items[1]), 0))",
}
_TEXTS = {
    # Lists have no text in MySQL. Appending a text to one fails in the plan, which leaves the statement to DuckDB.
    "text(x)": r"""CASE WHEN typeof(x) = 'BOOLEAN' THEN TRY_CAST(x AS INTEGER)::VARCHAR
        WHEN typeof(x) IN ('DOUBLE', 'FLOAT') THEN regexp_replace(x::VARCHAR, '\.0$', '')
        WHEN typeof(x) = 'TIMESTAMP WITH TIME ZONE' THEN TRY_CAST(x AS TIMESTAMP)::VARCHAR ELSE x || ''::VARCHAR END""",
    "upper(s)": "upper(mysql_text(s))",
    "lower(s)": "lower(mysql_text(s))",
    "length(s)": "strlen(mysql_text(s))",
    "char_length(s)": "length(mysql_text(s))",
    "ascii(s)": "('0x0' || left(hex(mysql_text(s)), 2))::INTEGER",
    "ord(s)": "('0x0' || hex(left(mysql_text(s), 1)))::BIGINT",
    "left(s, n)": "left(mysql_text(s), if(n < 0, 0, n))",
    "right(s, n)": "right(mysql_text(s), if(n < 0, 0, n))",
    **{
        f"{name}(s, n, p)": f"CASE WHEN n >= 0 THEN {name}(mysql_text(s), n::INTEGER, mysql_text(p)) END"
        for name in ("lpad", "rpad")
    },
    "rest(s, i)": "if(i = 0 OR -i > length(s), left(s, 0), substring(s, i))",
    "substring(s, i)": "mysql_rest(mysql_text(s), i)",
    "substring(s, i, n)": "left(mysql_rest(mysql_text(s), i), if(n < 0, 0, n))",
    "substring_index(s, d, n)": """CASE WHEN n = 0 OR d = '' THEN left(s, 0)
        ELSE array_to_string(if(n > 0, string_split(s, d)[:n], string_split(s, d)[n:]), d) END""",
    "strcmp(a, b)": "(a > b)::INTEGER - (a < b)::INTEGER",
    # TRIM removes a whole text, DuckDB's each of its characters.
    "trim_leading(s, r)": "regexp_replace(s, '^(' || regexp_escape(r) || ')+', '')",
    "trim_trailing(s, r)": "regexp_replace(s, '(' || regexp_escape(r) || ')+$', '')",
    "trim_both(s, r)": "mysql_trim_trailing(mysql_trim_leading(s, r), r)",
    "regexp_replace(s, p, r)": r"regexp_replace(s, p, regexp_replace(r, '\$(\d)', '\\\1', 'g'), 'g')",
    "regexp_substr(s, p)": "CASE WHEN regexp_matches(s, p) THEN regexp_extract(s, p) END",
    "format(x, digits)": "format('{:,.' || if(digits < 0, 0, digits) || 'f}', mysql_round(x, digits)::DOUBLE)",
}


def _index_overloads() -> dict[str, dict[int, str]]:
    overloads: dict[str, dict[int, str]] = {}
    for signature, body in (_TIMES | _NUMBERS | _TEXTS).items():
        name, *parameters = re.findall(r"\w+", signature)
        overloads.setdefault(name, {})[len(parameters)] = f"({', '.join(parameters)}) AS ({body})"
    return overloads


# By name and number of arguments.
_OVERLOADS = _index_overloads()


def has_macro(name: str, arguments: int) -> bool:
    """Return whether a function with so many arguments is defined here."""
    return arguments in _OVERLOADS.get(name, ())


def create_macros(names: Iterable[str]) -> str:
    """Return the DDL of the macros among some function names, each after the macros that it calls."""
    created: dict[str, str] = {}

    def create(name: str) -> None:
        if name in created or not name.startswith(PREFIX) or name.removeprefix(PREFIX) not in _OVERLOADS:
            return
        definition = ", ".join(_OVERLOADS[name.removeprefix(PREFIX)].values())
        for called in re.findall(rf"{PREFIX}\w+", definition):
            create(called)
        created[name] = f"CREATE MACRO {name}{definition};"

    for name in names:
        create(name)
    return "".join(created.values())
