"""Answers the requests of ``/v1/query`` that are lookups.

Lookups run in the event loop, without a thread. `fluvial.base.query.key_lookups` decides what is a lookup, and reads the rows.
The route answers all other requests in the general way.
"""

from fluvial.base.query import QueryError
from fluvial.base.query.key_lookups.rows import LookupRows
from fluvial.serving.api.access import ReadAccess
from fluvial.serving.api.context import Api
from fluvial.serving.api.formats import MEDIA_TYPES, STREAMS, Format, encode_stream
from fluvial.serving.api.lookup_json import encode_objects
from fluvial.serving.api.parameters import RowsRequest
from fluvial.serving.api.queries import (
    PlannedQuery,
    WholeBody,
    compress_if_large,
    compute_etag,
    encode_pages,
    make_cursor,
    plan_on_table,
    unavailable,
    wrap_rows,
)


async def look_up(
    api: Api, access: ReadAccess, request: RowsRequest, form: Format, *, packed: bool
) -> WholeBody | None:
    """Return the response to a request; None if it is no lookup. ``packed`` is whether the client accepts gzip.

    Raises:
        ApiError: it is invalid, access is denied, or Cassandra does not respond.
    """
    if api.key_lookups is None or request.cursor is not None or request.fill is not None:
        return None
    view = await api.key_lookups.find_view(request.table)
    if view is None or not view.accepts_keys(request.keys):
        return None
    access.check_table(request.table)
    planned = plan_on_table(view.table, request, access)
    key_name = api.access_control.key_name(access)
    await api.capacity.lookups.acquire(key_name)
    try:
        rows = await view.read(planned.query, request.consistency)
    except QueryError as error:
        raise unavailable(error, request.table, request.consistency) from error
    finally:
        api.capacity.lookups.release(key_name)
    if rows is None:
        return None
    content, is_packed = compress_if_large(_encode(api, planned, rows, form), is_accepted=packed)
    etag = None if rows.following or form in STREAMS else compute_etag(content)
    return WholeBody(content, MEDIA_TYPES[form], len(rows), request.table, etag, is_packed)


def _encode(api: Api, planned: PlannedQuery, rows: LookupRows, form: Format) -> bytes:
    if form in STREAMS:
        return b"".join(encode_stream(map(planned.rows_of, rows.to_pages()), planned.schema, form))
    cursor = make_cursor(planned, rows.following, api.cursors) if rows.following else None
    if form == "json" and planned.is_plain:
        shown = LookupRows(rows.columns[: len(planned.columns)])
        return wrap_rows(planned, encode_objects(shown), cursor).encode()
    return encode_pages(planned, rows.to_pages(), form, cursor).encode()
