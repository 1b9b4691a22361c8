"""Writes the DuckDB expressions that turn a view's values into the cells of its primary key in Cassandra.

Cassandra accepts neither nulls nor long values there. So a null becomes the least or greatest cell of its type, or ``(null)`` in
a text of the view's key. Long texts and blobs are shortened, and -0.0 and NaN are normalized. `results.rows` runs these
expressions, and keeps the exact values in the column `EXACT`.
"""

from fluvial.base.results.layout import FIRST_MS, LAST_MS, NULL_KEY, ViewLayout

# A longer value is shortened: Cassandra allows 64 KiB for the partition key, and as much for the clustering columns.
MAX_KEY_BYTES = 1024
# The cell of such a key has this many of its characters or bytes, and then its MD5 digest.
KEPT_CHARACTERS = 200
EMPTY_KEY = "(empty)"
BEYOND_ALL_NUMBERS = 10**39
# The least and the greatest cell, which stand for null. They may equal real values, because the id tells the rows apart.
_EXTREME_CELLS = {
    "text": ("''", "chr(1114111)"),
    "blob": ("''::BLOB", f"repeat('\\xFF'::BLOB, {MAX_KEY_BYTES})"),
    "boolean": ("false", "true"),
    "date": ("DATE '0001-01-01'", "DATE '9999-12-31'"),
    "timestamp": (str(FIRST_MS), str(LAST_MS)),
    "uuid": ("'00000000-0000-0000-0000-000000000000'", "'ffffffff-ffff-ffff-ffff-ffffffffffff'"),
    "float": ("'-inf'::FLOAT", "'nan'::FLOAT"),
    "double": ("'-inf'::DOUBLE", "'nan'::DOUBLE"),
    **dict.fromkeys(("decimal", "varint"), (f"'-{BEYOND_ALL_NUMBERS}'", f"'{BEYOND_ALL_NUMBERS}'")),
    **{
        name: (f"({-(1 << bits)})::BIGINT", f"{(1 << bits) - 1}::BIGINT")
        for name, bits in (("tinyint", 7), ("smallint", 15), ("int", 31), ("bigint", 63))
    },
}


def write_key_cell(layout: ViewLayout, name: str, cell: str) -> str:
    """Return the SQL for the cell of a view's column in the primary key, given the SQL for an ordinary cell of its type."""
    cql_type = layout.cql_types[name]
    if cql_type in ("text", "blob") and name in layout.key:
        return _write_key_text(layout, cql_type, cell)
    if cql_type in ("text", "blob"):
        cell = f"{cell}[:{MAX_KEY_BYTES}]"
    elif cql_type in ("float", "double"):
        cell = f"CASE WHEN {cell} = 0 OR isnan({cell}) THEN abs({cell}) ELSE {cell} END"
    is_bucket = name == layout.bucket_column
    least, greatest = _EXTREME_CELLS[cql_type]
    is_ascending = (layout.time if is_bucket else name, "asc") in layout.order
    cell = f"coalesce({cell}, {greatest if is_ascending else least})"
    return f"date_trunc('{layout.bucket}', {cell})::DATE" if is_bucket else cell


def _write_key_text(layout: ViewLayout, cql_type: str, cell: str) -> str:
    if cql_type == "text":
        shortened = f"WHEN strlen({cell}) > {MAX_KEY_BYTES} THEN left({cell}, {KEPT_CHARACTERS}) || md5({cell})"
    else:
        shortened = f"WHEN octet_length({cell}) > {MAX_KEY_BYTES} THEN {cell}[:{KEPT_CHARACTERS}] || unhex(md5({cell}))"
    # Cassandra accepts an empty value only as one of several parts.
    empty = f"WHEN {cell} = '' THEN '{EMPTY_KEY}'" if len(layout.partition_key) == 1 else ""
    return f"coalesce(CASE {empty} {shortened} ELSE {cell} END, '{NULL_KEY}')"
