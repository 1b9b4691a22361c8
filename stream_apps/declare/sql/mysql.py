"""Reads what only MySQL and MariaDB write in ``CREATE TABLE``: their types, indexes, attributes and table options.

This lets users declare tables with the output of ``mysqldump``. Most of it has no effect, and is skipped. What deserves a warning
later, such as AUTO_INCREMENT or a collation, is noted in the draft of the table or column.
"""

import re

from fluvial.stream_apps.declare.sql.table_drafts import ColumnDraft, TableDraft
from fluvial.stream_apps.declare.sql.tokens import Cursor, Token

COLUMN_ATTRIBUTES = ("AUTO_INCREMENT", "ON UPDATE", "COMMENT", "CHARACTER SET")

# Patterns for the words of a type. The number after an integer is only its width on a screen.
_WIDTH = r"(?: \( \d+ \))?"
_INTEGER = re.compile(
    rf"(?P<name>(?:TINY|SMALL|MEDIUM|BIG)?INT|INTEGER){_WIDTH}(?: SIGNED)?(?P<unsigned>(?: UNSIGNED| ZEROFILL)*)"
)
_OTHER_TYPES = {
    r"(TINY|MEDIUM|LONG)TEXT": "VARCHAR",
    rf"(TINY|MEDIUM|LONG)BLOB|(VAR)?BINARY{_WIDTH}": "BLOB",
    rf"YEAR{_WIDTH}": "SMALLINT",
    r"DATETIME( \( [0-6] \))": r"TIMESTAMP\1",
}
_ENGINES = ("INNODB", "MYISAM", "ARIA", "MEMORY", "ARCHIVE", "CSV", "ROCKSDB", "NDB", "NDBCLUSTER")
_TABLE_OPTIONS = (
    *("AUTO_INCREMENT", "DEFAULT CHARSET", "CHARSET", "DEFAULT CHARACTER SET", "CHARACTER SET", "COMMENT"),
    *("ROW_FORMAT", "KEY_BLOCK_SIZE", "COMPRESSION", "PACK_KEYS", "CHECKSUM", "PAGE_CHECKSUM", "TRANSACTIONAL"),
    *("MIN_ROWS", "MAX_ROWS", "AVG_ROW_LENGTH", "DELAY_KEY_WRITE"),
    *("STATS_PERSISTENT", "STATS_AUTO_RECALC", "STATS_SAMPLE_PAGES"),
)
_COLLATION = re.compile(r"[a-z0-9]+_(\w+_)?(ci|cs|bin)", re.IGNORECASE)


def translate_type(words: str) -> str | None:
    """Return DuckDB's words for a type such as ``INT ( 11 ) UNSIGNED``; None if it is none of MySQL's."""
    if integer := _INTEGER.fullmatch(words):
        name = "INTEGER" if integer["name"] in ("INT", "MEDIUMINT") else integer["name"]
        return f"U{name}" if integer["unsigned"] else name
    for pattern, template in _OTHER_TYPES.items():
        if match := re.fullmatch(pattern, words):
            return match.expand(template)
    return None


def accept_index(cursor: Cursor, table: TableDraft) -> bool:
    """Read an index among the columns if one comes next, and return whether it did."""
    if not _is_at_index(cursor, table):
        return False
    keyword = cursor.peek()
    cursor.take_until("(", ",", ")")
    parts = cursor.take_parenthesized("remove the index")
    while cursor.accept("USING") or cursor.accept("COMMENT"):
        cursor.take()
    if keyword.word == "UNIQUE":
        table.add_unique_index(keyword, parts)
    return True


def _is_at_index(cursor: Cursor, table: TableDraft) -> bool:
    """Return whether an index comes next, and not a column named like one, as in ``key VARCHAR(10)``."""
    if not cursor.is_at("KEY", "INDEX", "UNIQUE", "FULLTEXT", "SPATIAL") or cursor.is_at("UNIQUE ("):
        return False
    second, third, fourth = (cursor.peek(distance) for distance in (1, 2, 3))
    if second.word in ("KEY", "INDEX", "(") or third.word == "USING":
        return True
    is_column = table.find_column(fourth.name) is not None or fourth.name.lower() in table.unclear_names
    is_nested_type = second.word in ("STRUCT", "ROW", "UNION", "MAP")
    return third.text == "(" and (is_column or fourth.text == "(") and not is_nested_type


def accept_column_attribute(cursor: Cursor, column: ColumnDraft) -> bool:
    """Read an attribute among `COLUMN_ATTRIBUTES` if it comes next, and return whether it did."""
    keyword = cursor.peek()
    if cursor.accept("AUTO_INCREMENT"):
        column.sequence = keyword
        column.is_nullable = False
    elif cursor.accept("ON UPDATE"):
        column.on_update = keyword
        cursor.take_name("remove ON UPDATE, and send the value")
        if cursor.accept("("):
            cursor.take_until(")")
            cursor.take()
    elif cursor.accept("COMMENT"):
        if cursor.peek().kind != "string_const":
            cursor.refuse_next("a text", "write COMMENT 'text', or put a comma before a column with that name")
        cursor.take()
    elif cursor.accept("CHARACTER SET"):
        cursor.take_name("remove the character set: all texts are UTF-8")
    else:
        return False
    return True


def accept_collation(collation: Token, table: TableDraft) -> bool:
    """Return whether a collation is one of MySQL's, and note the first that does not compare bytes."""
    if not _COLLATION.fullmatch(collation.name):
        return False
    if not collation.name.lower().endswith("_bin"):
        table.ignored_collation = table.ignored_collation or collation
    return True


def skip_table_options(cursor: Cursor, table: TableDraft) -> None:
    """Read the options after the columns, which say how MySQL stores the rows."""
    while _accept_table_option(cursor, table):
        cursor.accept(",")


def _accept_table_option(cursor: Cursor, table: TableDraft) -> bool:
    if cursor.is_at("ENGINE"):  # the engines of other databases can change the rows
        return any(cursor.accept(f"ENGINE = {name}") or cursor.accept(f"ENGINE {name}") for name in _ENGINES)
    is_collation = cursor.accept("DEFAULT COLLATE") or cursor.accept("COLLATE")
    if not is_collation and not any(map(cursor.accept, _TABLE_OPTIONS)):
        return False
    cursor.accept("=")
    if cursor.is_at(";", "WITH"):
        cursor.refuse_next("a value", "remove the option before this")
    value = cursor.take()
    if is_collation and not accept_collation(value, table):
        value.location.refuse(f"a table cannot have COLLATE {value.text}", "remove it")
    return True
