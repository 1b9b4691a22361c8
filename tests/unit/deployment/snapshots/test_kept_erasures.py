"""A snapshot outlasts erasures only as long as each of them has a record that fits its tables."""

import pytest

from fluvial.deployment.snapshots.kept_erasures import (
    ErasedColumn,
    ErasureChain,
    ErasureScope,
    KeptErasure,
    KeptErasureFolder,
)
from fluvial.operations.backups.backup import open_backup
from fluvial.settings import Clients
from fluvial.stream_apps.views.messages.marks import ErasureMark


def make_scope():
    return ErasureScope(ErasureMark.of("client", ["secret"]), {"orders": ErasedColumn(["client", "name"], "VARCHAR")})


def test_chain_ends_at_an_erasure_without_a_record():
    first, second = make_scope(), make_scope()
    records = [KeptErasure(2, 1, first), KeptErasure(4, 3, second), KeptErasure(5, 4, second)]

    chain = ErasureChain(records, 5)
    assert (chain.first_number, chain.list_since(3), chain.list_since(5)) == (3, [second], [])
    assert ErasureChain(records, 6).first_number == 6
    assert ErasureChain([*records, KeptErasure(3, 2, first)], 5).list_since(1) == [first, second]


@pytest.mark.parametrize(
    ("table", "types", "columns", "obstacle"),
    [
        ("orders", {"client": "VARCHAR"}, ["client"], ""),
        ("orders", {"name": "VARCHAR"}, ["name"], ""),
        ("orders", {}, [], ""),
        ("notes", {"text": "VARCHAR"}, [], ""),
        ("notes", {"client": "VARCHAR"}, [], "table notes was dropped or replaced before the erasure"),
        ("orders", {"id": "BIGINT"}, [], "table orders lacks the column client of the type VARCHAR"),
        ("orders", {"client": "BIGINT"}, ["client"], "table orders lacks the column client of the type VARCHAR"),
    ],
)
def test_mark_follows_a_renamed_column_but_no_other_change(table, types, columns, obstacle):
    scope = make_scope()
    assert [mark.column for mark in scope.list_marks(table, types)] == columns
    assert scope.find_obstacle(table, types) == obstacle


def test_record_has_no_id_and_counts_as_lost_if_damaged(tmp_path, caplog):
    folder = KeptErasureFolder(open_backup(Clients(), str(tmp_path / "backup")))
    records = [KeptErasure(number, number - 1, make_scope()) for number in (1, 2)]
    for record in records:
        folder.add(record)
    path = tmp_path / "backup" / "kept-erasures" / "2.json"
    assert "secret" not in path.read_text()

    path.write_text(path.read_text()[:-20])
    assert folder.read() == records[:1]
    assert "is damaged" in caplog.text
