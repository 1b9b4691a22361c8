"""The steps of `fluvial apply` that keep fluvial's readers away from a view whose rows are incomplete, mixed or left over.

A "pending" read block only notes that a view must be blocked later. A "switching" one makes readers refuse the view while its new
rows replace the old ones, and a "removed" one does so once it is no longer declared. Readers cache the blocks for
`LEASE_SECONDS`, so a step waits that long after it has blocked a view.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from fluvial.base.cassandra import cassandra_errors, connected
from fluvial.base.query.tables import stored_layouts
from fluvial.base.query.views.read_blocks import LEASE_SECONDS, ReadBlock, add_blocks, delete_blocks, read_blocks
from fluvial.operations.apply.executor import Step
from fluvial.operations.apply.steps.context import Run


@dataclass(frozen=True)
class NoteSwitches(Step[Run]):
    """Records which views must be blocked at their switch. A later run could not tell, because their state is new by then."""

    views: Sequence[str]

    def run(self, run: Run) -> None:
        with _connected(run) as (session, keyspace):
            add_blocks(session, keyspace, self.views, "pending")


@dataclass(frozen=True)
class BlockReaders(Step[Run]):
    """Blocks those among some views that `NoteSwitches` has recorded, before their tables get new rows."""

    views: Sequence[str]

    def run(self, run: Run) -> None:
        with _connected(run) as (session, keyspace):
            blocks = read_blocks(session, keyspace)
            names = [name for name in self.views if ReadBlock(name, "pending") in blocks]
            add_blocks(session, keyspace, names, "switching")
        if names:
            run.settings.clients.sleep(LEASE_SECONDS)


@dataclass(frozen=True)
class AdmitReaders(Step[Run]):
    """Ends all blocks of some views, whose tables have just their new rows now."""

    views: Sequence[str]

    def run(self, run: Run) -> None:
        with _connected(run) as (session, keyspace):
            blocks = read_blocks(session, keyspace)
            delete_blocks(session, keyspace, (block for block in blocks if block.view in self.views))


@dataclass(frozen=True)
class BlockRemovedViews(Step[Run]):
    """Blocks the removed views that have left a table, and forgets the blocks of the others."""

    names: Sequence[str]

    def run(self, run: Run) -> None:
        with _connected(run) as (session, keyspace):
            needed = {ReadBlock(name, "removed") for name in stored_layouts(session, keyspace).keys() & self.names}
            present = {block for block in read_blocks(session, keyspace) if block.view in self.names}
            add_blocks(session, keyspace, (block.view for block in needed - present), "removed")
            delete_blocks(session, keyspace, present - needed)
        if needed - present:
            run.settings.clients.sleep(LEASE_SECONDS)


@contextmanager
def _connected(run: Run) -> Iterator[tuple[Any, str]]:
    cassandra = run.settings.cassandra
    with cassandra_errors(), connected(cassandra, "write") as session:
        yield session, cassandra.keyspace
