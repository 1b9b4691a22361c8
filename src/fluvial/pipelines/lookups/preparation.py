"""What the gateway and ``fluvial lookups`` do with new versions of a lookup before they publish them."""

import secrets
from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from fluvial.base.formats.columnar.columns import longs, repeat_text
from fluvial.base.formats.columnar.keys import as_key_text
from fluvial.base.formats.columnar.records import EARLIEST_MS, Column, Doubles, Longs, Spans, is_null
from fluvial.base.formats.columnar.strings import joined
from fluvial.pipelines.declare.lookups import DELETED, VALID_FROM, Lookup
from fluvial.pipelines.plan.graph import graph_of
from fluvial.pipelines.plan.row_schemas import version_schema
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules, pseudonym_keys
from fluvial.producers.event_topics import EventField, event_fields
from fluvial.producers.files.rejections import InvalidRows
from fluvial.settings import GatewaySettings
from fluvial.stream_apps.plan.graph import Catalog

# The start of the year 9999.
LATEST_MS = 253_370_764_800_000
# Of all texts of a version together. Every worker keeps all versions in memory.
MOST_TEXT_BYTES = 64 << 10


def version_fields(lookup: Lookup) -> tuple[EventField, ...]:
    """Return the fields of new versions, which may leave out ``valid_from``."""
    fields = event_fields(version_schema(lookup))
    return tuple(replace(field, nullable=True) if field.name == VALID_FROM else field for field in fields)


def complete_versions(
    lookup: Lookup, columns: Mapping[str, Column], valid_from: int, invalid: InvalidRows
) -> dict[str, Column]:
    """Mark invalid versions, and return all with ``valid_from`` (epoch ms) where they have none."""
    key, times, deleted = columns[lookup.key], columns[VALID_FROM], columns[DELETED]
    assert isinstance(times, Longs)
    assert isinstance(deleted, Longs)
    if isinstance(key, Spans):
        invalid.mark(key.length == 0, f"{lookup.key}: empty")
    invalid.mark(
        (times.values < EARLIEST_MS) | (times.values >= LATEST_MS), f"{VALID_FROM}: not in the years 1 to 9998"
    )
    text_bytes = np.zeros(len(key), np.int64)
    for name, column in columns.items():
        if isinstance(column, Spans):
            text_bytes += np.maximum(column.length, 0)
        elif isinstance(column, Doubles):
            invalid.mark(column.valid & ~np.isfinite(column.values), f"{name}: not a finite number")
        if name in lookup.fields:
            invalid.mark((deleted.values == 1) & ~is_null(column), f"{name}: a deletion has no fields")
    invalid.mark(text_bytes > MOST_TEXT_BYTES, f"its texts have more than {MOST_TEXT_BYTES:,} bytes")
    return {**columns, VALID_FROM: longs(np.where(times.valid, times.values, valid_from))}


def new_record_keys(count: int) -> Spans:
    """Return record keys that no other version has, so that compaction keeps each version until it is erased."""
    return joined([repeat_text(secrets.token_hex(12), count), as_key_text(longs(np.arange(count)))], b"-")


def private_field(gateway: GatewaySettings, catalog: Catalog, lookup: Lookup) -> str | None:
    """Return the field on which a lookup is joined, if ``gateway.pseudonyms`` replaces it in events."""
    private = {place.strip().rpartition(":")[2] for place in gateway.pseudonyms.split(",")}
    joined_on = [
        other.event_field for p in graph_of(catalog).pipelines for other in p.join if other.name == lookup.name
    ]
    return next((name for name in (*joined_on, lookup.key) if name in private and lookup.key_type == "string"), None)


def version_privacy(gateway: GatewaySettings, catalog: Catalog, lookup: Lookup) -> PrivacyRules:
    """Return the rules that give a lookup's keys the pseudonyms that they have in events.

    Raises:
        SettingsError: the file of pseudonym keys cannot be read, or is not private.
    """
    if private_field(gateway, catalog, lookup) is None:
        return NO_PRIVACY_RULES
    return PrivacyRules(pseudonym_keys(gateway.pseudonym_keys)[-1], (lookup.key,), ())
