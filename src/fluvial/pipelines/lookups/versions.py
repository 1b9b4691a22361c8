"""The versions of a lookup as Arrow tables."""

from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import column_to_arrow
from fluvial.base.formats.columnar.records import Column, Mask
from fluvial.base.transport.registry import open_registry
from fluvial.pipelines.declare.lookups import DELETED, STORED_AT, VALID_FROM, VALID_TO, Lookup
from fluvial.pipelines.lookups.log import LookupLog, StoredVersions
from fluvial.pipelines.plan.graph import graph_of
from fluvial.settings import Settings
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.lookups import find_lookup

TIME = pa.timestamp("ms", tz="UTC")
_TYPES = {"string": pa.string(), "long": pa.int64(), "double": pa.float64(), "boolean": pa.bool_()}


def versions_schema(lookup: Lookup) -> pa.Schema:
    """Return the columns of `read_versions`."""
    fields = [(name, _TYPES[kind]) for name, kind in {lookup.key: lookup.key_type, **lookup.fields}.items()]
    return pa.schema([*fields, (VALID_FROM, TIME), (VALID_TO, TIME), (DELETED, pa.bool_())])


def read_versions(settings: Settings, catalog: Catalog, name: str) -> pa.Table:
    """Return the versions that count, ordered by key and ``valid_from``. Blocking.

    ``valid_to`` is the ``valid_from`` of the key's next version, or null. The fields of a deletion are null.

    Raises:
        LookupsError: there is no such lookup.
        ProvisioningError, TransportError: its topic is missing, or a server does not answer.
    """
    lookup = find_lookup(graph_of(catalog).lookups, name)
    return effective_versions(lookup, read_history(settings, lookup))


def read_history(settings: Settings, lookup: Lookup) -> pa.Table:
    """Return `history_table` of all stored versions. Blocking; raises the errors of `read_versions`."""
    with open_registry(settings.registry) as registry:
        return history_table(lookup, LookupLog(settings.kafka, lookup, registry).read())


def history_table(lookup: Lookup, stored: StoredVersions) -> pa.Table:
    """Return versions in the order in which they were stored, with the time of that in ``stored_at``."""
    return to_arrow(lookup, stored.columns).append_column(STORED_AT, pa.array(stored.timestamps, TIME))


def to_arrow(lookup: Lookup, columns: Mapping[str, Column]) -> pa.Table:
    """Return the fields of versions as a table, without ``valid_to``."""
    fields = [field for field in versions_schema(lookup) if field.name != VALID_TO]
    arrays = {field.name: column_to_arrow(columns[field.name]).cast(field.type) for field in fields}
    for name in lookup.fields:  # as in a worker, whatever another producer has written
        arrays[name] = pc.if_else(arrays[DELETED], pa.scalar(None, arrays[name].type), arrays[name])
    return pa.table(arrays)


def effective_versions(lookup: Lookup, history: pa.Table) -> pa.Table:
    """Return the last version of each key and ``valid_from``, in the form of `read_versions`."""
    ordered = sort_versions(lookup, history)
    is_replaced = np.roll(equals_previous(ordered, (lookup.key, VALID_FROM)), -1)
    versions = ordered.filter(pa.array(~is_replaced))
    has_next = np.roll(equals_previous(versions, (lookup.key,)), -1)
    valid_to = pa.array(np.roll(versions[VALID_FROM].cast(pa.int64()).to_numpy(), -1), TIME, mask=~has_next)
    return versions.append_column(VALID_TO, valid_to).select(versions_schema(lookup).names)


def valid_at(versions: pa.Table, time_ms: int) -> pa.Table:
    """Return the `effective_versions` that an event of this time gets."""
    time = pa.scalar(time_ms, TIME)
    has_begun, has_ended = pc.field(VALID_FROM) <= time, pc.field(VALID_TO).is_valid() & (pc.field(VALID_TO) <= time)
    return versions.filter(has_begun & ~has_ended & ~pc.field(DELETED))


def sort_versions(lookup: Lookup, versions: pa.Table) -> pa.Table:
    """Return versions ordered by key and ``valid_from``. Those that share both keep their order."""
    return versions.sort_by([(lookup.key, "ascending"), (VALID_FROM, "ascending")])


def equals_previous(table: pa.Table, names: Sequence[str]) -> Mask:
    """Return which rows have the same values in some columns as the row before them. Null equals null."""
    is_equal = np.arange(len(table)) > 0
    for column in (table[name] for name in names if len(table) > 1):
        later, earlier = column[1:], column[:-1]
        are_null = pc.and_(later.is_null(), earlier.is_null())
        is_equal[1:] &= pc.coalesce(pc.equal(later, earlier), are_null).to_numpy()
    return is_equal
