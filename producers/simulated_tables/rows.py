"""The simulated rows of one table. Each is a function of the seed, its time and its round.

A simulation proceeds in "rounds", in each of which every table can send one row. The keys take turns, and serial numbers grow
with the round, so tables agree on their values without knowing each other's rows.

The `Domain` of a column gives it a role: a "key" has a few recurring values, like the ids of devices; a "serial" has a new value
for each event, like the id of an order; a "value" is anything else. The "source" of a row is what it is about: its primary key,
or else its record key. If a row fails a ``CHECK``, values are guessed until it passes, or else taken from a valid example row.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from random import Random
from typing import Any

from fluvial.base.formats.avro.sql_types import SqlType, TableCheck, parse_sql_type
from fluvial.base.formats.avro.table_checks import find_violations
from fluvial.base.formats.avro.tables import TableRules
from fluvial.producers.convert.objects import ObjectReader
from fluvial.producers.event_topics import event_fields
from fluvial.producers.inference.vocabulary import PLACES, find_subject
from fluvial.producers.simulated_tables.domains import Domain, find_serial_column, qualify_column
from fluvial.producers.simulated_tables.guesses import guess_value
from fluvial.producers.simulated_tables.values import (
    KEY_PREFIX,
    TIME_TYPES,
    Moment,
    fit_number,
    format_time,
    is_number,
    make_id,
    make_value,
)
from fluvial.producers.simulation import SimulationError
from fluvial.stream_apps.declare.sql.definitions import SqlTable

Row = dict[str, Any]

# How often the values of a row that fails a check are guessed again, and how many rows try that for the first valid one.
ATTEMPTS = 60
FIRST_ROWS = 50
# Null passes most checks, but shows nothing. So it is only tried from this attempt on.
FIRST_ATTEMPT_WITH_NULL = 15
# A serial number stays for so many rounds if it is a primary key, so that each row is created and then changed.
VERSIONS_PER_ROW = 2
_COUNTER_NAMES = frozenset({"sequence", "seq", "fcnt"})
_CHANGING_SUBJECTS = frozenset({"status", "state", "stage"})


@dataclass(frozen=True, slots=True)
class Population:
    """What the tables of a simulation share: ``keys`` is the number of values of each key."""

    seed: int
    keys: int
    start: datetime
    domains: Mapping[str, Domain]

    @property
    def first_serial(self) -> int:
        """The first serial number. It depends on the start, so that the events of a later simulation are no duplicates."""
        return round(self.start.timestamp()) % 1_000_000 * 100_000


class SimulatedRows:
    """Makes the rows of a table, which pass its checks."""

    def __init__(self, table: SqlTable, schema: Mapping[str, Any], population: Population) -> None:
        """Find a first valid row.

        Raises:
            SimulationError: no guess passes the table's checks.
        """
        self.table = table
        self._population = population
        fields = {field.name: field for field in event_fields(schema)}
        self._reader = ObjectReader(tuple(fields.values()))
        self._rules = TableRules.of(schema)
        self._types: dict[str, SqlType] = {}
        self._domains: dict[str, Domain] = {}
        for column in table.columns:
            if column.name in fields and not column.name.startswith("__"):
                sql_type = parse_sql_type(column.type)
                self._types[column.name] = replace(sql_type, labels=sql_type.labels or fields[column.name].symbols)
                self._domains[column.name] = population.domains[qualify_column(table, column.name)]
        self._source_columns = table.primary_key or tuple(filter(None, [table.key]))
        self._serial_column = find_serial_column(table)
        self._nullable_columns = {column.name for column in table.columns if column.is_nullable}
        self._nullable_columns -= {*self._source_columns, *table.identity_columns}
        self._example = self._find_example()

    @property
    def has_few_rows(self) -> bool:
        """Whether it is a changing table with one row for each key, like a list of devices."""
        key_domains = [self._domains[name] for name in self.table.primary_key]
        return len(key_domains) == 1 and key_domains[0].role != "serial"

    @property
    def marked_column(self) -> str | None:
        """A key by whose `KEY_PREFIX` the simulated rows can be told from real ones, if there is one."""
        checked_names = {name for check in self.table.checks for name in check.columns}
        keys = [name for name, domain in self._domains.items() if domain.role != "value" and name not in checked_names]
        return next((name for name in keys if str(self._example[name]).startswith(KEY_PREFIX)), None)

    def make_rows(self, rounds: Sequence[int], times: Sequence[datetime]) -> list[Row]:
        """Return the rows of some rounds. Their values have the form of JSON.

        Raises:
            SimulationError: a row fails a check because of its time.
        """
        rows, failures = self._make_checked_rows(rounds, times)
        if not failures:
            return rows
        checked_values = {name: self._example[name] for check in self.table.checks for name in self._list_free(check)}
        for index in failures:
            rows[index] |= checked_values
        for checks in self._find_failures(rows, list(failures)).values():
            raise self._describe_failure(checks[0])
        return rows

    def _find_example(self) -> Row:
        rows, failures = self._make_checked_rows(range(FIRST_ROWS), [self._population.start] * FIRST_ROWS)
        for index, row in enumerate(rows):
            if index not in failures:
                return row
        failed_checks = [check for checks in failures.values() for check in checks]
        raise self._describe_failure(max(self.table.checks, key=failed_checks.count))

    def _describe_failure(self, check: TableCheck) -> SimulationError:
        return SimulationError(
            f"cannot simulate {self.table.name}: found no values that pass {check}",
            hint="send events of your own with `fluvial import`, or loosen the check while you simulate",
        )

    def _make_checked_rows(
        self, rounds: Sequence[int], times: Sequence[datetime]
    ) -> tuple[list[Row], dict[int, list[TableCheck]]]:
        """Return rows, and the checks that some of them still fail, by their index."""
        drafts = [self._draft_row(round_, time) for round_, time in zip(rounds, times, strict=True)]
        rows = [dict(draft) for draft, _ in drafts]
        failures = self._find_failures(rows, range(len(rows)))
        for attempt in range(ATTEMPTS):
            for index, checks in failures.items():
                for check in checks:
                    draft, moment = drafts[index]
                    self._guess_again(rows[index], draft, moment, check, attempt)
            failures = self._find_failures(rows, list(failures))
        return rows, failures

    def _draft_row(self, round_: int, time: datetime) -> tuple[Row, Moment]:
        random = self._seed_random(self.table.name, round_)
        row = {name: self._make_source(name, round_, time, random) for name in self._source_columns}
        moment = Moment(time, f"{self._population.seed} {list(row.values())}", random)
        return {name: row[name] if name in row else self._make(name, round_, moment) for name in self._types}, moment

    def _make_source(self, name: str, round_: int, time: datetime, random: Random) -> Any:
        """Return a part of the primary key, or else the record key."""
        keys = self._population.keys
        if self._types[name].name in TIME_TYPES:
            return format_time(time, self._types[name])
        if self._domains[name].role == "serial":
            return self._make_serial(name, round_, random)
        is_update = bool(self.table.primary_key) and round_ >= keys
        return make_id(self._domains[name], self._types[name], random.randrange(keys) if is_update else round_ % keys)

    def _make_serial(self, name: str, round_: int, random: Random) -> Any:
        if self.table.primary_key == (name,):
            number = round_ // VERSIONS_PER_ROW
        elif name == self._serial_column:
            number = round_
        else:  # it refers to a recent row of another table
            newest = round_ // VERSIONS_PER_ROW
            number = random.randint(max(newest - self._population.keys, 0), newest)
        return make_id(self._domains[name], self._types[name], self._population.first_serial + number)

    def _make(self, name: str, round_: int, moment: Moment) -> Any:
        domain = self._domains[name]
        sql_type = self._types[name]
        if name == self.table.deleted:
            return False
        if name == self.table.time or name in self.table.version:
            return _make_increasing(sql_type, moment.time, round_)
        if domain.role == "value" and domain.name in _COUNTER_NAMES and is_number(sql_type):
            return fit_number(round_ // self._population.keys, sql_type)
        if self._is_attribute(name):
            moment = replace(moment, random=self._seed_random(name, moment.source))
        if domain.role == "value" or sql_type.members or sql_type.name in (*TIME_TYPES, "INTERVAL", "JSON"):
            return make_value(domain, sql_type, moment)
        if domain.role == "serial":
            return self._make_serial(name, round_, moment.random)
        return make_id(domain, sql_type, moment.random.randrange(self._population.keys))

    def _is_attribute(self, name: str) -> bool:
        """Return whether a column describes its source, so that it should stay the same, like the building of a meter."""
        domain = self._domains[name]
        subject = find_subject(name)
        if not self.table.primary_key:
            return bool(self._source_columns) and subject in PLACES
        is_label = self._types[name].name == "VARCHAR" and subject not in _CHANGING_SUBJECTS
        return is_label or domain.role == "key"

    def _guess_again(self, row: Row, draft: Row, moment: Moment, check: TableCheck, attempt: int) -> None:
        """Replace one of the values that a check reads. The ``draft`` is the row before all guesses."""
        names = self._list_free(check)
        if not names:
            return
        name = moment.random.choice(names)
        if len(check.columns) == 1 and self._domains[name].role != "value":
            # Equal keys get equal replacements, so that they still recur.
            random = self._seed_random(draft[name], attempt)
            moment = Moment(self._population.start, "", random)
        if attempt >= FIRST_ATTEMPT_WITH_NULL and name in self._nullable_columns and moment.random.random() < 0.2:
            row[name] = None
            return
        neighbours = {other: row[other] for other in check.columns if other != name}
        row[name] = guess_value(check, self._domains[name], self._types[name], moment, neighbours)

    def _list_free(self, check: TableCheck) -> list[str]:
        """Return the columns of a check whose values may be replaced."""
        return [name for name in check.columns if name not in (self.table.time, self.table.deleted)]

    def _find_failures(self, rows: Sequence[Row], indexes: Sequence[int]) -> dict[int, list[TableCheck]]:
        failures: dict[int, list[TableCheck]] = {}
        for position, check in self._list_violations([rows[index] for index in indexes]):
            failures.setdefault(indexes[position], []).append(check)
        return failures

    def _list_violations(self, rows: Sequence[Row]) -> Iterator[tuple[int, TableCheck]]:
        if self._rules is None or not self._rules.checks or not rows:
            return
        columns, invalid = self._reader.read(rows)
        for check, is_violated in find_violations(self._rules, columns, invalid.good):
            for position in (is_violated | ~invalid.good).nonzero()[0].tolist():
                yield position, check

    def _seed_random(self, *parts: object) -> Random:
        return Random(repr((self._population.seed, *parts)))  # noqa: S311 — simulated values


def _make_increasing(sql_type: SqlType, time: datetime, round_: int) -> Any:
    """Return the time of an event or the version of a row. If the type has room, it also exceeds those of earlier simulations."""
    if sql_type.name in TIME_TYPES:
        return format_time(time, sql_type)
    seconds = time.timestamp()
    if not is_number(sql_type):
        text = time.isoformat(timespec="microseconds")
        return text if sql_type.name == "VARCHAR" else make_id(Domain("version"), sql_type, round_)
    greatest = sql_type.bounds[1] // 10**sql_type.scale if sql_type.bounds else 2**53
    versions = (int(1_000 * seconds), int(seconds))
    return fit_number(next((version for version in versions if version <= greatest), round_), sql_type)
