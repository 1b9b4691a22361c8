"""Records the erasures that have left earlier snapshots in place, and that a restore of these must therefore repeat.

A kept erasure is recorded with the erasure numbers before and after it, so the records form a chain that ends at the present
number. A snapshot may stay, and can be restored, while that chain reaches back to its own number. Any other erasure leaves no
record, which breaks the chain, and so does the loss of a record. So a missing fact always ends in a refusal, and never brings an
id back.

    @erasure|kept-NUMBER          in the checkpoint topic, for a loss of the storage
    kept-erasures/NUMBER.json     in the storage, for a loss of Kafka; backups get a copy

A record has salted hashes of the ids, so it is removed with the last snapshot that needs it. All I/O blocks.
"""

import json
import logging
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Self

from fluvial.base.formats.versions import SNAPSHOT
from fluvial.base.transport.messages import write_records
from fluvial.settings import KafkaSettings
from fluvial.stream_apps.checkpoints.reading import read_topic
from fluvial.stream_apps.checkpoints.storage import FileStorage
from fluvial.stream_apps.views.messages.marks import ErasureMark

log = logging.getLogger(__name__)

_KEY_PREFIX = "@erasure|kept-"
_PATH = re.compile(r".*/(?P<number>\d+)\.json")


@dataclass(frozen=True, slots=True)
class ErasedColumn:
    """The column of a table in which ids were erased. Its ``names`` include the old ones."""

    names: Sequence[str]
    type: str


@dataclass(frozen=True, slots=True)
class ErasureScope:
    """What an erasure has covered.

    Attributes:
        mark: names the erased column, and has salted hashes of the ids.
        columns: that column in each table whose rows and records the erasure has searched, by the table's name.
    """

    mark: ErasureMark
    columns: Mapping[str, ErasedColumn]

    def has_missed(self, table: str, types: Mapping[str, str]) -> bool:
        """Return whether the erasure has left out a table that has its column. ``types`` has the SQL type of each column.

        The table's topic may then still have the ids, and has no erasure mark.
        """
        return table not in self.columns and self.mark.column in types

    def find_obstacle(self, table: str, types: Mapping[str, str]) -> str:
        """Return why the ids cannot be taken out of an earlier state of a table, if they cannot."""
        if self.has_missed(table, types):
            return f"table {table} was dropped or replaced before the erasure"
        column = self.columns.get(table)
        # A table without types has had no records.
        if column is not None and types and {types[name] for name in column.names if name in types} != {column.type}:
            return f"table {table} lacks the column {self.mark.column} of the type {column.type}"
        return ""

    def list_marks(self, table: str, types: Mapping[str, str]) -> list[ErasureMark]:
        """Return the marks that erase the ids from an earlier state of a table, by the column's names in ``types``."""
        names = self.columns[table].names if table in self.columns else ()
        return [replace(self.mark, column=name) for name in names if name in types]


@dataclass(frozen=True, slots=True)
class KeptErasure:
    """A link of the chain: what has changed between two erasure numbers."""

    number: int
    previous_number: int
    scope: ErasureScope

    def encode(self) -> bytes:
        """Return its stored form."""
        document = {
            **SNAPSHOT.add_version({}),
            "number": self.number,
            "previous_number": self.previous_number,
            "mark": json.loads(self.scope.mark.to_json()),
            "columns": {table: asdict(column) for table, column in self.scope.columns.items()},
        }
        return json.dumps(document).encode()

    @classmethod
    def decode(cls, content: bytes, location: str) -> Self | None:
        """Undo `encode`. A damaged record is logged, and counts as lost."""
        try:
            document = SNAPSHOT.parse(content, location)
            mark = ErasureMark.from_json(json.dumps(document["mark"]).encode())
            columns = {table: ErasedColumn(**column) for table, column in document["columns"].items()}
            return cls(int(document["number"]), int(document["previous_number"]), ErasureScope(mark, columns))
        except ValueError, KeyError, TypeError:
            log.warning("the record of an erasure in %s is damaged", location)
            return None


class ErasureChain:
    """The records of erasures that lead to an erasure number without a break.

    Attributes:
        links: the oldest first.
        first_number: snapshots with a lower one may have ids that no record names.
    """

    def __init__(self, records: Iterable[KeptErasure], last_number: int) -> None:
        by_number = {record.number: record for record in records}
        self.links: list[KeptErasure] = []
        self.first_number = last_number
        while link := by_number.pop(self.first_number, None):
            self.links.insert(0, link)
            self.first_number = link.previous_number

    def list_since(self, number: int) -> list[ErasureScope]:
        """Return what was erased after a number, as far as the chain reaches."""
        return list({link.scope.mark: link.scope for link in self.links if link.number > number}.values())


class KeptErasureFolder:
    """The records in a storage or a backup. Methods raise `StorageError`."""

    def __init__(self, storage: FileStorage) -> None:
        self._storage = storage
        self._folder = f"{storage.root}/kept-erasures"

    def read(self) -> list[KeptErasure]:
        """Return all intact records."""
        contents = {path: self._storage.get(path) for path in self._storage.list_sizes(self._folder)}
        records = (
            KeptErasure.decode(content, f"{self._storage.url}/{path}")
            for path, content in contents.items()
            if content is not None and _PATH.fullmatch(path)
        )
        return list(filter(None, records))

    def add(self, record: KeptErasure) -> None:
        """Store a record."""
        self._storage.overwrite(f"{self._folder}/{record.number}.json", record.encode())

    def delete(self, numbers: Collection[int]) -> None:
        """Delete some records."""
        for number in numbers:
            self._storage.delete(f"{self._folder}/{number}.json")


class KeptErasureTopic:
    """The records in a checkpoint topic. Methods raise `FluvialError`."""

    def __init__(self, kafka: KafkaSettings, topic: str) -> None:
        self._kafka = kafka
        self._topic = topic

    def read(self) -> list[KeptErasure]:
        """Return all intact records."""
        stored = read_topic(self._kafka, self._topic, {0: (0, None)})
        values = {record.key: record.value for record in stored if record.key.startswith(_KEY_PREFIX.encode())}
        return list(filter(None, (KeptErasure.decode(bytes(value), self._topic) for value in values.values() if value)))

    def add(self, record: KeptErasure) -> None:
        """Store a record."""
        write_records(self._kafka, self._topic, {f"{_KEY_PREFIX}{record.number}": record.encode()}, 0)

    def delete(self, numbers: Collection[int]) -> None:
        """Delete some records."""
        if numbers:
            write_records(self._kafka, self._topic, dict.fromkeys(f"{_KEY_PREFIX}{number}" for number in numbers), 0)
