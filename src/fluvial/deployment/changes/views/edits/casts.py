"""Converts the stored values of a column whose type was edited, as DuckDB's ``ALTER TABLE`` does, and finds those that change."""

import duckdb
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.base.results.layout import carrier_type
from fluvial.base.results.rows import run_query

# Between text and bytes, the bytes stay the same, as in Avro. A cast would read or write escape sequences.
_FUNCTIONS = {("VARCHAR", "BLOB"): "encode", ("BLOB", "VARCHAR"): "decode"}


def cast_values(values: pa.ChunkedArray, old_type: str, new_type: str) -> tuple[pa.ChunkedArray, Mask]:
    """Return the values in ``new_type``, and a mask of those that a cast back would not restore.

    Both types are SQL types. A value that does not fit the new type becomes null.
    """
    cast = _write_cast("previous", old_type, new_type)
    cast_back = _write_cast("converted", new_type, old_type)
    old = f"FROM input SELECT c0::{old_type} AS previous"
    both = f"FROM ({old}) SELECT previous, {cast} AS converted"
    differs = f"{cast_back} IS DISTINCT FROM previous"
    query = f"FROM ({both}) SELECT converted::{carrier_type(new_type)}, {differs}"
    try:
        converted, is_altered = run_query(query, [values])
    except duckdb.BinderException, duckdb.TypeMismatchException:  # such as structs without a common member
        converted, is_altered = run_query(f"FROM input SELECT NULL::{carrier_type(new_type)}, c0 IS NOT NULL", [values])
    return converted, is_altered.to_numpy()


def _write_cast(value: str, from_type: str, to_type: str) -> str:
    # TRY_CAST would keep a list, and silently replace the items that do not fit.
    function = _FUNCTIONS.get((from_type, to_type))
    return f"TRY({function}({value}))" if function else f"TRY({value}::{to_type})"
