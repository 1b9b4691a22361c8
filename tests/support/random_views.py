"""A seeded grammar of views over the tables of `support.dataflows`.

Every production reads and returns the columns (k VARCHAR, t TIMESTAMPTZ, n BIGINT, x DOUBLE), so they can be nested. Results
are determined by SQL: ties are broken by all columns, and doubles are small multiples of 1/4, whose sums are exact.
"""

import random
import re

SOURCES = (
    "SELECT meter AS k, t, n::BIGINT AS n, power AS x FROM readings",
    "SELECT site AS k, t, n::BIGINT AS n, power AS x FROM readings",
    "SELECT tag AS k, t, n::BIGINT AS n, power AS x FROM readings, unnest(tags || [meter]) u(tag)",
    "SELECT meter AS k, placed AS t, id AS n, amount::DOUBLE AS x FROM orders",
    "SELECT meter AS k, time_bucket(INTERVAL 20 MINUTE, placed) AS t, id % 5 AS n, amount::DOUBLE AS x FROM orders",
)
BUCKETS = (
    "time_bucket(INTERVAL 15 MINUTE, t)",
    "date_trunc('hour', t)",
    "(t AT TIME ZONE 'Europe/Berlin')::DATE::TIMESTAMPTZ",
    "time_bucket(INTERVAL 2 HOUR, t, INTERVAL 30 MINUTE)",
)
# Each of these has {0} where a table may be named.
CONDITIONS = (
    "{0}n > 1",
    "{0}x < 4",
    "{0}k IS DISTINCT FROM 'b'",
    "({0}n % 2 = 0 OR {0}x IS NULL)",
    "minute({0}t) NOT BETWEEN 10 AND 20",
)
INTEGER_AGGREGATES = ("count(*)", "count(x)", "sum(n)", "max(n)", "min(n)", "count(DISTINCT n)", "bit_or(n)")
DOUBLE_AGGREGATES = ("sum(x)", "min(x)", "max(x)", "avg(x)", "median(x)")


class Grammar:
    """Draws one view. ``earlier`` collects the other views that it reads, whose names begin with ``prefix``."""

    def __init__(self, seed, prefix="v"):
        self._prefix = prefix
        self._rng = random.Random(seed)
        self.earlier = {}

    def draw_query(self, depth):
        if depth <= 0:
            return self._pick(*SOURCES)
        common = (self._group, self._window, self._join, self._correlate)
        rare = (self._project, self._slide, self._rank, self._join_nearest, self._combine, self._share)
        return self._pick(*common, *common, *rare)(depth - 1)

    def _pick(self, *choices):
        return self._rng.choice(choices)

    def _input(self, depth):
        return self._view(depth) if self._rng.random() < 0.2 else f"({self.draw_query(depth)})"

    def _inputs(self, depth):
        return self._rng.sample([self._input(depth), self._input(depth - 1)], 2)

    def _view(self, depth):
        query = self.draw_query(depth)
        name = f"{self._prefix}{len(self.earlier)}"
        self.earlier[name] = query
        return name

    def _condition(self, table=""):
        return self._pick(*CONDITIONS).format(table)

    def _interval(self):
        return f"INTERVAL {self._pick(3, 10, 20, 45)} MINUTE"

    def _direction(self):
        return self._pick("", "", " DESC", " NULLS FIRST", " DESC NULLS FIRST")

    def _total_order(self):
        return f"{self._pick(*'ttnxk')}{self._direction()}, k, t, n, x"

    def _aggregate(self, choices):
        return self._pick(*choices) + self._pick("", "", f" FILTER ({self._condition()})")

    def _aggregates(self):
        return f"({self._aggregate(INTEGER_AGGREGATES)})::BIGINT AS n, floor(4 * {self._aggregate(DOUBLE_AGGREGATES)}) / 4 AS x"

    def _project(self, depth):
        n = self._pick("n % 3", "coalesce(n, -1)", "unnest([n, n, 1])", "CASE WHEN x > 0 THEN n END")
        columns = f"k, {self._pick('t', *BUCKETS)} AS t, {n} AS n, floor(x / 2) AS x"
        return f"SELECT {self._pick('', 'DISTINCT')} {columns} FROM {self._input(depth)} WHERE {self._condition()}"

    def _group(self, depth):
        bucket = self._pick(*BUCKETS)
        k, t, groups = self._pick(
            ("k", bucket, self._pick("ALL", "1, 2")),
            ("k", bucket, self._pick(f"ROLLUP (k, {bucket})", f"k, CUBE ({bucket})")),
            ("k", "max(t)", "k"),
            ("min(k)", bucket, "2"),
            ("first(k ORDER BY t, k)", "min(t)", "x"),
            ("max(k)", "min(t)", "()"),
        )
        having = self._pick("", "", "HAVING count(*) % 3 > 0", "HAVING max(x) > 0")
        return f"SELECT {k} AS k, {t} AS t, {self._aggregates()} FROM {self._input(depth)} GROUP BY {groups} {having}"

    def _slide(self, depth):
        first_input = len(self.earlier)
        name = self._view(depth)
        macro, arguments = self._pick(
            ("hop", "t, INTERVAL 45 MINUTE, INTERVAL 20 MINUTE"), ("session", f"k, t, {self._interval()}")
        )
        prefix = ""
        # DuckDB refuses a table macro over a view that uses the same one, and the error advises this.
        if any(f"{macro}(" in select for select in list(self.earlier.values())[first_input:]):
            prefix = f"WITH {name}_rows AS (FROM {name}) "
            name += "_rows"
        time = self._pick("window_start", "window_end")
        return f"{prefix}SELECT k, {time} AS t, {self._aggregates()} FROM {macro}({name}, {arguments}) GROUP BY ALL"

    def _frame(self, size):
        start, end = self._pick(
            (f"{size} PRECEDING", "CURRENT ROW"),
            (f"{size} PRECEDING", f"{size} FOLLOWING"),
            ("UNBOUNDED PRECEDING", "CURRENT ROW"),
            ("UNBOUNDED PRECEDING", f"{size} PRECEDING"),
            (f"{size} FOLLOWING", "UNBOUNDED FOLLOWING"),
            ("CURRENT ROW", f"{size} FOLLOWING"),
        )
        return f"BETWEEN {start} AND {end}{self._pick('', '', ' EXCLUDE CURRENT ROW')}"

    def _window(self, depth):
        aggregate = self._aggregate(INTEGER_AGGREGATES)
        total = f"ORDER BY {self._total_order()}"
        tied = f"ORDER BY {self._pick(*'tnx')}{self._direction()}"
        call, window = self._pick(
            (self._pick("lag(n)", "lead(n)", "lag(n, 3, 0)", "lead(n IGNORE NULLS)"), total),
            (self._pick("row_number()", "ntile(3)"), total),
            (self._pick("rank()", "dense_rank()", aggregate), tied),
            (self._pick(aggregate, "first_value(n)", "last_value(n IGNORE NULLS)"), f"{total} ROWS {self._frame(2)}"),
            (aggregate, f"ORDER BY t{self._direction()} RANGE {self._frame(self._interval())}"),
            (aggregate, self._pick("", f"{tied} GROUPS {self._frame(1)}", f"ORDER BY n RANGE {self._frame(2)}")),
        )
        return f"SELECT k, t, ({call} OVER ({self._partition()} {window}))::BIGINT AS n, x FROM {self._input(depth)}"

    def _partition(self):
        return self._pick("", "PARTITION BY k", "PARTITION BY k", f"PARTITION BY n % 2, {self._pick(*BUCKETS)}")

    def _rank(self, depth):
        source = self._input(depth)
        order = f"ORDER BY {self._total_order()}"
        return self._pick(
            f"FROM {source} {order} LIMIT 7 OFFSET {self._pick(0, 2)}",
            f"SELECT DISTINCT ON (k) * FROM {source} {order}",
            f"FROM {source} QUALIFY row_number() OVER ({self._partition()} {order}) {self._pick('= 2', '<= 3', '> 2')}",
            f"FROM {source} QUALIFY rank() OVER ({self._partition()} ORDER BY x{self._direction()}) < 4",
        )

    def _match(self):
        match = self._pick(
            "a.n = b.n AND a.k IS NOT DISTINCT FROM b.k",
            "a.n = b.x",
            f"a.k = b.k AND b.t BETWEEN a.t - {self._interval()} AND a.t + {self._interval()}",
            f"b.t > a.t + INTERVAL 1 MINUTE AND b.t - {self._interval()} <= a.t AND a.n < b.n",
            "a.n = b.n + 1 AND a.t >= b.t",
            "(a.n = b.n AND a.x > b.x OR a.n = b.n AND a.k = 'a')",
        )
        return match + self._pick("", "", f" AND {self._condition('a.')}", f" AND {self._condition('b.')}")

    def _join(self, depth):
        left, right = self._inputs(depth)
        kind = self._pick("INNER", "LEFT", "RIGHT", "FULL", "SEMI", "ANTI", "comma")
        if kind in ("SEMI", "ANTI"):
            return f"FROM {left} a {kind} JOIN {right} b ON {self._match()}"
        columns = ", ".join(f"{self._pick(*'ab')}.{name}" for name in "ktnx")
        if kind == "comma":
            return f"SELECT {columns} FROM {left} a, {self._input(0)} c, {right} b WHERE {self._match()} AND c.t = b.t"
        where = self._pick("", "", f"WHERE {self._condition(self._pick('a.', 'b.'))}")
        on = self._pick("USING (k, n)", f"ON {self._match()}", f"ON {self._match()}")
        return f"SELECT {columns} FROM {left} a {kind} JOIN {right} b {on} {where}"

    def _join_nearest(self, depth):
        left, right = self._inputs(depth)
        on = f"{self._pick('a.k = b.k AND', '')} a.t {self._pick('>=', '>', '<', '<=')} b.t"
        return f"SELECT a.k, b.t, a.n, a.x FROM {left} a ASOF {self._pick('', 'LEFT')} JOIN {right} b ON {on}"

    def _correlate(self, depth):
        left, right = self._inputs(depth)
        matches = f"FROM {right} b WHERE {self._pick(self._match(), self._match(), self._condition())}"
        negation = self._pick("", "NOT")
        return self._pick(
            f"FROM {left} a WHERE {negation} EXISTS ({matches})",
            f"FROM {left} a WHERE {negation} n {self._pick('IN', 'IN', '>= ALL')} (SELECT n {matches})",
            f"SELECT k, t, (SELECT {self._aggregate(INTEGER_AGGREGATES)} {matches})::BIGINT AS n, x FROM {left} a",
            f"SELECT a.k, l.t, a.n, l.x FROM {left} a {self._pick('', 'LEFT')} JOIN "
            f"LATERAL ({matches} ORDER BY {self._total_order()} LIMIT 2) l ON true",
        )

    def _compare_globally(self, depth):
        left, right = self._inputs(depth)
        value, items = self._pick(
            (self._pick("n", "x", "n + x"), ("avg(x)", "median(n)", "max(n) - 1", "count(*) % 5", "sum(x) / 9")),
            ("t", ("max(t) - INTERVAL 45 MINUTE", "min(t) + INTERVAL 20 MINUTE", "max(t)::DATE")),
        )
        item = self._pick(*items)
        # Each can be null, and some have no row.
        rest = f"FROM {right} WHERE {self._condition()} {self._pick('', '', 'HAVING count(*) % 4 > 0')}"
        first, second = f"(SELECT {item} {rest})", f"(SELECT {self._pick(*items)} FROM {left})"
        operator = self._pick("<", "<=", ">", ">=", "=", "<>", "IS DISTINCT FROM")
        having = f"HAVING max({value}) {operator} {first}"
        return self._pick(
            f"FROM {left} WHERE {value} {operator} {first}",
            f"FROM {left} WHERE coalesce({first}, {second}) {operator} {value}",
            f"FROM {left} WHERE {value} {self._pick('', 'NOT')} BETWEEN {first} AND {second}",
            f"FROM {left} WHERE {value} {operator} {first} {self._pick('AND', 'OR')} {self._condition()}",
            f"SELECT k, min(t) AS t, count(*) AS n, min(x) AS x FROM {left} GROUP BY k, n {having}",
            f"SELECT a.* FROM {left} a, (SELECT {item} AS bound {rest}) WHERE {value} {operator} bound",
        )

    def _combine(self, depth):
        columns = "k, date_trunc('day', t) AS t, n % 2 AS n, sign(x)::DOUBLE AS x"
        operator = f" {self._pick('UNION', 'EXCEPT', 'INTERSECT')} {self._pick('', 'ALL')} "
        return operator.join(f"SELECT {columns} FROM {source}" for source in self._inputs(depth))

    def _share(self, depth):
        body = self._pick(
            "SELECT a.k, b.t, a.n, b.x FROM shared a JOIN shared b ON a.k = b.k AND a.n = b.n + 1",
            "FROM shared WHERE x >= (SELECT median(x) FROM shared)",
            f"FROM shared UNION ALL FROM shared WHERE {self._condition()}",
        )
        return f"WITH shared AS ({self.draw_query(depth)}) {body}"


class IncrementalGrammar(Grammar):
    """Mostly draws what rules of the planner make incremental."""

    def draw_query(self, depth):
        if depth <= 0:
            return self._pick(*SOURCES)
        productions = (self._group, self._group, self._slide, self._share, self._run, self._test, self._group_join)
        return self._pick(*productions, self._compare_globally)(depth - 1)

    def _aggregates(self):
        integers = (
            f"{self._pick('first', 'last', 'any_value')}(n ORDER BY {self._total_order()})",
            f"{self._pick('arg_max', 'min_by', 'arg_min_null')}(n, [x, n])",
            f"{self._pick('bool_and', 'bool_or', 'count_if')}({self._condition()})",
            self._pick("count(DISTINCT n)", "sum(n)"),
        )
        doubles = ("stddev(x)", "stddev_pop(n)", "variance(x)", "max(x)")
        # The irrational term keeps rounding errors away from the steps.
        return f"({self._aggregate(integers)})::BIGINT AS n, floor(4 * {self._aggregate(doubles)} + pi()) / 4 AS x"

    def _run(self, depth):
        tied = f"ORDER BY {self._pick(*'tnx')}{self._direction()}"
        order = self._pick(tied, f"ORDER BY {self._total_order()} ROWS UNBOUNDED PRECEDING")
        n = self._pick("rank()", self._aggregate(("count(*)", "count(x)", "sum(n)", "min(n)")))
        x = self._aggregate(("sum(x)", "avg(x)", "max(x)", "median(x)"))
        window = f"WINDOW w AS ({self._partition()} {order}) {self._pick('', f'QUALIFY {x} OVER w > 1')}"
        columns = f"k, t, ({n} OVER w)::BIGINT AS n, floor(4 * {x} OVER w) / 4 AS x"
        return f"SELECT {columns} FROM {self._input(depth)} {window}"

    def _test(self, depth):
        left, right = self._inputs(depth)
        value, item = self._pick("kk", "nn", "nx", "tt")
        items = f"(SELECT {item} FROM {right} WHERE {self._condition()})"
        return self._pick(
            f"FROM {left} WHERE {value} {self._pick('', 'NOT')} IN {items}",
            f"SELECT k, t, ({value} IN {items})::BIGINT AS n, x FROM {left}",
            f"FROM {left} a {self._pick('SEMI', 'ANTI')} JOIN {items} b ON a.{value} = b.{item}",
        )

    def _group_join(self, depth):
        others = f"{self._input(depth)} b(k2, t2, n2, x2)"
        sides = " JOIN ".join(self._rng.sample([f"({self._pick(*SOURCES[:2])})", others], 2))
        columns = f"{self._pick('k', 'k2')} AS k, {self._pick('t2', *BUCKETS)} AS t, {super()._aggregates()}"
        return f"SELECT {columns} FROM {sides} ON {self._pick('k = k2', 'n = n2', 'n = x2')} GROUP BY 1, 2"


class SketchGrammar(Grammar):
    """Its groups have sketches, alone or beside other aggregates."""

    def draw_query(self, depth):
        if depth <= 0:
            return self._pick(*SOURCES)
        return self._pick(self._group, self._group, self._merge_sketches)(depth - 1)

    def _aggregates(self):
        value = self._pick("n", "x", "x - n", f"if({self._condition()}, x, NULL)")
        n = self._pick(f"sketch_count(distinct_sketch({self._pick(value, 'k', 't')}))", "count(DISTINCT n)", "sum(n)")
        x = f"sketch_quantile(quantile_sketch({value}), {self._pick(0, 0.5, 0.95)})"
        return f"({n})::BIGINT AS n, floor(4 * {x}) / 4 AS x"

    def _merge_sketches(self, depth):
        sketches = "quantile_sketch(x) AS q, distinct_sketch(n) AS d"
        parts = f"SELECT k, {self._pick(*BUCKETS)} AS t, {sketches} FROM {self._input(depth)} GROUP BY 1, 2"
        groups = self._pick("k, min(t) AS t", "max(k) AS k, t", "max(k) AS k, min(t) AS t")
        estimates = "sketch_count(merge_sketches(d)) AS n, floor(4 * sketch_quantile(merge_sketches(q), 0.5)) / 4 AS x"
        return f"SELECT {groups}, {estimates} FROM ({parts}) GROUP BY ALL"


class CorrelatedGrammar(Grammar):
    """Draws the subqueries that become joins, and some that nearly do."""

    def draw_query(self, depth):
        if depth <= 0:
            return self._pick(*SOURCES)
        productions = (
            self._lateral,
            self._lateral,
            self._select_value,
            self._compare,
            self._compare_with_group,
            self._find_latest,
            self._recurse,
        )
        return self._pick(*productions)(depth - 1)

    def _key(self):
        return self._pick(
            "b.k = a.k",
            "a.k = b.k",
            "a.n % 3 = b.n % 3",
            "a.n = b.x",
            "a.k IS NOT DISTINCT FROM b.k AND a.n % 2 = b.n % 2",
        )

    def _matches(self, source):
        further = self._pick(self._condition("b."), self._condition("a."), "b.t > a.t", "b.t <= a.t", "b.n <> a.n")
        return f"FROM {source} b WHERE {self._key()}{self._pick('', f' AND {further}')}"

    def _first_rows(self):
        return f"ORDER BY {self._pick(self._total_order(), 't DESC, k, n, x')} LIMIT"

    def _lateral(self, depth):
        left, right = self._inputs(depth)
        matches = self._matches(right)
        nearest = self._pick("b.t <= a.t ORDER BY t DESC", "a.t < b.t ORDER BY 1")
        subquery = self._pick(
            f"SELECT t, n, x {matches} {self._first_rows()} {self._pick(1, 1, 3, '1 OFFSET 1')}",
            f"SELECT t, coalesce(n, a.n, 0) AS n, x - a.x AS x {matches} AND b.n % 4 = 1",
            f"SELECT max(t) AS t, {self._aggregates()} {matches}",
            f"SELECT {self._pick(*BUCKETS)} AS t, {self._aggregates()} {matches} GROUP BY {self._pick(1, 'ALL')} "
            f"{self._pick('', 'HAVING count(*) > 1', 'HAVING max(b.n) > a.n')} {self._pick('', 'ORDER BY 2, 1 LIMIT 2')}",
            f"SELECT t, 1::BIGINT AS n, a.x FROM {right} b WHERE {self._key()} AND {nearest} LIMIT 1",
        )
        on = self._pick("true", "true", "l.n > 1", "l.x < a.x", "l.x IS NULL")
        where = self._pick("", "", f"WHERE {self._condition('a.')}", "WHERE l.n < 3")
        return f"SELECT a.k, l.t, l.n, l.x FROM {left} a {self._pick('', 'LEFT')} JOIN LATERAL ({subquery}) l ON {on} {where}"

    def _value(self, source):
        matches = self._matches(source)
        return self._pick(
            f"(SELECT {self._aggregate(INTEGER_AGGREGATES)} {matches})",
            f"(SELECT count(*) - coalesce(max(n), a.n) {matches})",
            f"(SELECT sum(n * a.n) {matches})",
            f"(SELECT {self._pick('n', 'coalesce(n, 0)')} {matches} {self._first_rows()} 1)",
            f"(EXISTS ({matches}))::BIGINT",
            "(SELECT amount::BIGINT FROM orders WHERE id = a.n)",
        )

    def _select_value(self, depth):
        left, right = self._inputs(depth)
        return f"SELECT k, t, {self._value(right)}::BIGINT AS n, x FROM {left} a"

    def _compare(self, depth):
        left, right = self._inputs(depth)
        value = self._value(right)
        condition = self._pick(
            f"n = {value}", f"n > {value} / 2", f"{value} < 3", f"{value} IS NULL", f"n <= {value} OR x > 2"
        )
        return f"FROM {left} a WHERE {condition}"

    def _compare_with_group(self, depth):
        left, right = self._inputs(depth)
        value, total = self._pick(
            (self._pick("n", "x", "n + x"), self._pick("avg(x)", "median(n)", "max(n) - 1", "sum(x) / 9")),
            ("t", self._pick("max(t) - INTERVAL 45 MINUTE", "max(t)::DATE")),
        )
        operator = self._pick("<", "<=", ">", ">=", "<>")
        totals = f"(SELECT k, {total} AS low, max({value}) AS high FROM {right} GROUP BY k)"
        return self._pick(
            f"FROM {left} a WHERE {value} {operator} (SELECT {total} FROM {right} b WHERE {self._key()})",
            f"SELECT a.* FROM {left} a JOIN {totals} USING (k) WHERE {value} BETWEEN low AND high",
            f"SELECT a.* FROM {totals} b JOIN {left} a ON a.k = b.k AND low {operator} {value} AND {value} < high",
        )

    def _find_latest(self, depth):
        source = self._input(depth)
        others = self._pick(source, source, source, self._input(0))
        column = self._pick(*"ttnx")
        is_later = f"a.k = b.k AND b.{column} {self._pick('>', '>', '<', '>=')} a.{column}"
        return self._pick(
            f"FROM {source} a WHERE NOT EXISTS (FROM {others} b WHERE {is_later}) AND {self._condition()}",
            f"FROM {source} a {self._pick('ANTI', 'ANTI', 'SEMI')} JOIN {others} b ON {is_later}",
            f"SELECT a.k, a.t, a.n, b.x FROM {source} a LEFT JOIN {others} b ON {is_later} WHERE b.k IS NULL",
            f"FROM {source} a WHERE {column} = (SELECT max({column}) FROM {others} b WHERE a.k = b.k)",
        )

    def _recurse(self, depth):
        step = "SELECT b.k, a.t, b.n, a.x FROM walk a JOIN edges b ON b.n = a.n + 1 AND a.k = b.k AND b.n < 4"
        walk = f"FROM edges WHERE n = 1 UNION {self._pick('', 'ALL')} {step}"
        return f"WITH RECURSIVE edges AS ({self.draw_query(depth)}), walk(k, t, n, x) AS ({walk}) FROM walk"


class GlobalValueGrammar(Grammar):
    """Alternates comparisons with a global value and ordinary productions."""

    def draw_query(self, depth):
        return self._compare_globally(depth - 1) if depth > 0 and depth % 2 else super().draw_query(depth)


class JoinGrammar(Grammar):
    """Joins three to five inputs, most of which have a unique key. Each also has a decimal ``d`` and an integer ``r``."""

    KEYED_SOURCES = (
        "SELECT meter AS k, placed AS t, id AS n, amount::DOUBLE AS x, amount AS d, version % 20 AS r FROM orders",
        "SELECT meter AS k, placed AS t, id AS n, amount::DOUBLE AS x, amount AS d, (version % 6)::INT AS r FROM orders",
        "SELECT meter AS k, placed AS t, id AS n, amount::DOUBLE AS x, -amount AS d, nullif(id // 2, 3) AS r FROM orders",
        "SELECT min(meter) AS k, max(placed) AS t, (id % 9)::INT AS n, max(amount)::DOUBLE AS x, sum(amount) AS d, "
        "count(*) AS r FROM orders GROUP BY 3",
    )
    EVENT_SOURCE = "SELECT meter AS k, t, n, power AS x, power::DECIMAL(4, 2) AS d, minute(t) % 20 AS r FROM readings"

    def draw_query(self, depth):
        if depth <= 0:
            return self._pick(*SOURCES)
        return self._pick(self._join_many, self._join_many, self._join_many, self._rank_matches)(depth - 1)

    def _source(self, depth):
        if depth > 0 and self._rng.random() < 0.3:
            return f"(SELECT *, x::DECIMAL(9, 2) AS d, n % 7 AS r FROM {self._input(depth)})"
        return f"({self._pick(*self.KEYED_SOURCES, *self.KEYED_SOURCES, self.EVENT_SOURCE)})"

    def _link(self, old, new):
        lookups = (f"{old}.r = {new}.n", f"{new}.r = {old}.n", f"{old}.n = {new}.n")
        others = (f"{old}.r = {new}.r", f"{old}.n = {new}.n + 1", f"{old}.k = {new}.k AND {old}.d = {new}.d")
        return self._pick(*lookups, *lookups, *lookups, *others)

    def _test_matches(self, table):
        rows = f"FROM {self._source(0)} s WHERE {self._condition('s.')}"
        further = self._pick("", "", f" AND s.k <> {table}.k", f" AND {self._condition(f'{table}.')}")
        return self._pick("", "NOT ") + self._pick(
            f"{table}.{self._pick(*'nr')} IN (SELECT {self._pick(*'nr')} {rows})",
            f"({table}.n, {table}.k) IN (SELECT n, k {rows})",
            f"EXISTS ({rows} AND {self._link(table, 's')}{further})",
        )

    def _restrict(self, tables):
        a, b = self._rng.sample(tables, 2)
        return self._pick(
            self._condition(f"{a}."),
            f"{a}.{self._pick(*'nr')} {self._pick('< 12', 'IN (0, 1, 2, 4, 5, 8)', 'BETWEEN 1 AND 15')}",
            f"({a}.k = 'a' AND {b}.n > 2 OR {a}.k <> 'a' AND {self._condition(f'{b}.')} OR {self._pick(a, b)}.d > 1)",
            f"({a}.k = 'a' AND {b}.d >= 0 OR {a}.d < 1 AND {b}.k <> 'e')",
            self._pick(f"{a}.d <= {b}.d", self._link(a, b)),
            self._test_matches(a),
            self._test_matches(a),
        )

    def _join_many(self, depth):
        tables = list("abcde"[: self._pick(3, 3, 4, 5)])
        sources = [f"{self._source(depth)} {table}" for table in tables]
        links = [self._link(self._pick(*tables[:number]), tables[number]) for number in range(1, len(tables))]
        conditions = [self._restrict(tables) for _ in range(self._pick(1, 1, 2))]
        if self._pick(True, False):
            kinds = (self._pick(*["INNER"] * 6, "LEFT", "LEFT", "RIGHT", "FULL") for _ in links)
            joined = " ".join([sources[0], *map("{} JOIN {} ON {}".format, kinds, sources[1:], links, strict=False)])
        else:
            joined = ", ".join(self._rng.sample(sources, len(sources)))
            conditions += links
        k, t, n, d = (self._pick(*tables) for _ in range(4))
        return f"SELECT {k}.k, {t}.t, {n}.n::BIGINT AS n, {d}.d::DOUBLE AS x FROM {joined} WHERE {' AND '.join(conditions)}"

    def _rank_matches(self, depth):
        """Return a top N over a join of many rows with many. Its order is total, or it keeps all ties."""
        joined = f"{self._source(depth)} a JOIN ({self._pick(*self.KEYED_SOURCES[:3])}) b ON a.r = b.r"
        joined += self._pick("", "", " JOIN orders c ON c.id = a.n", " AND a.n <> b.n")
        select = f"SELECT {self._pick(*'abb')}.k, b.t, a.n::BIGINT AS n, b.x FROM {joined}"
        partition = f"PARTITION BY {self._pick('a.n', 'a.k', 'a.n, b.x')}"
        tied = f"b.{self._pick(*'tdn')}{self._direction()}"
        return self._pick(
            f"{select} QUALIFY rank() OVER ({partition} ORDER BY {tied}) <= {self._pick(1, 3)}",
            f"SELECT b.k, b.t, a.n::BIGINT AS n, b.x FROM {joined} "
            f"QUALIFY row_number() OVER (PARTITION BY a.n ORDER BY {tied}, b.n) {self._pick('= 1', '= 2', '<= 2')}",
            f"SELECT b.k, b.t, b.n, b.x FROM {joined} ORDER BY {tied}, b.n LIMIT 4 OFFSET {self._pick(0, 1)}",
        )


class ClockGrammar(Grammar):
    """Rows of each input come and go every few seconds, so that a short run sees many of these changes."""

    def draw_query(self, depth):
        comparison = f"{self._pick('minute(t)', 'n')} % 5 {self._pick('<', '>=', '<>')} second(now()) // 12"
        return f"SELECT * FROM ({super().draw_query(depth)}) WHERE {comparison}{self._pick('', ' OR x > 2')}"


class UnusualGrammar(Grammar):
    """Alternates ordinary productions with those that depend on DuckDB's names, types and rounding."""

    def draw_query(self, depth):
        if depth <= 0 or depth % 2 == 0:
            return super().draw_query(depth)
        productions = (self._round, self._shadow, self._carry, self._carry, self._unnest, self._ignore, self._stretch)
        return self._pick(*productions)(depth - 1)

    def _round(self, depth):
        # The hash shows the last bit, which the comparison of doubles would forgive.
        mean = f"avg(((n % 100) * 0.07)::DECIMAL({self._pick('4, 2', '12, 2', '30, 6')}))"
        source = self._input(depth)
        return self._pick(
            f"SELECT k, max(t) AS t, (hash({mean}) % 99)::BIGINT AS n, x FROM {source} GROUP BY k, x",
            f"SELECT k, t, (hash({mean} OVER ({self._partition()} ORDER BY t)) % 99)::BIGINT AS n, x FROM {source}",
            f"SELECT k, NULL::TIMESTAMPTZ AS t, (hash(sum(0.1 * x + 7)) % 99)::BIGINT AS n, 0::DOUBLE AS x FROM {source} "
            "GROUP BY k, n % 3 HAVING count(x) < 3",
        )

    def _shadow(self, depth):
        left, right = self._inputs(depth)
        column = self._pick("{'n': n + 1}", "to_json({'n': n + 1})", "MAP {'n': n + 1}")
        join = f"(SELECT *, {column} AS b FROM {left}) a {self._pick('', 'LEFT')} JOIN {right} b ON a.x = b.x"
        return f"SELECT a.k, b.t, a.n, b.x FROM {join} WHERE b.n {self._pick('= 2', 'IS NULL')}"

    def _carry(self, depth):
        packed, unpacked = self._pick(
            ("NULL", "coalesce(packed, 'open') = 'open'"),
            ("[]", "length(list_append(packed, k)[1])"),
            ("{'n': n}::VARIANT", "packed.n"),
            ("n::UNION(num BIGINT, word VARCHAR)", "packed.num"),
            ("{'bits': n::BIT}", "bit_count(packed.bits)"),
            ("to_hours(n % 9 * 3000000)", "epoch(packed) / 3600 % 7"),
            ("~(abs(n)::UHUGEINT)", "packed % 7"),
            ("if(n > 2, 'infinity', t)", "isinf(packed)"),
        )
        step = self._pick("", "QUALIFY rank() OVER (PARTITION BY k ORDER BY t) < 9")
        source = f"(SELECT *, {packed} AS packed FROM {self._input(depth)})"
        return f"SELECT k, t, ({unpacked})::BIGINT AS n, x FROM (FROM {source} {step})"

    def _unnest(self, depth):
        left, right = self._inputs(depth)
        item = "unnest([n, n + 1])"
        return self._pick(
            f"SELECT DISTINCT ON (3) k, t, {item} AS n, x FROM {left} ORDER BY ALL",
            f"SELECT k, t, {item} AS n, ({item} IN (SELECT n FROM {right}))::DOUBLE AS x FROM {left}",
        )

    def _ignore(self, depth):
        source = self._input(depth)
        with_failing_column = self._pick(
            f"SELECT k, min(t) AS t, count(*) AS n, x, {self._pick('sum', 'max')}(k::INT) FROM {source} GROUP BY ALL",
            f"SELECT k, t, unnest([n, 1]) AS n, x, {self._pick('k', 'unnest([k])')}::INT FROM {source}",
        )
        return f"SELECT k, t, n, x FROM ({with_failing_column})"

    def _stretch(self, depth):
        total = f"count(*){' + 1' * self._pick(1, 100)}"
        return f"SELECT min(k) AS k, max(t) AS t, {total} AS n, max(x) AS x FROM {self._input(depth)} LIMIT 5"


class ExpiryGrammar(Grammar):
    """Its buckets and intervals take seconds, so that a short run passes many. Some inputs only have recent rows."""

    def draw_query(self, depth):
        query = super().draw_query(depth) if depth > 0 else self._pick(*SOURCES[:3], *SOURCES[:4])
        query = re.sub(r"INTERVAL (\d+) MINUTE", r"INTERVAL \g<1>00 MILLISECOND", query).replace("2 HOUR", "9 SECOND")
        query = query.replace("date_trunc('hour',", "time_bucket(INTERVAL 6 SECOND,")
        return self._pick(query, query, query, f"SELECT * FROM ({query}) WHERE t > now() - INTERVAL 5 SECOND")


def draw_view(seed, depth, grammar_class=Grammar):
    """Return a query with so many nested productions, and the views that it reads."""
    grammar = grammar_class(seed)
    return grammar.draw_query(depth), grammar.earlier
