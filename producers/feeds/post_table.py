"""Turns the posts, edits and deletions of a social feed into rows of a changing table, which then has the current posts."""

from collections.abc import Collection, Mapping
from typing import Any

from fluvial.errors import SettingsError
from fluvial.producers.convert.privacy import fields_of_topic
from fluvial.producers.feeds.messages import FeedMessage
from fluvial.settings import GatewaySettings
from fluvial.stream_apps.declare.sql.definitions import SqlTable

_REQUIRED_COLUMNS = ("post_id", "author_id", "changed", "is_deleted")
_HINT = "declare it as in docs/reference/sources.md#social-feeds"


def find_post_table(tables: Mapping[str, SqlTable], name: str, gateway: GatewaySettings, posts_topic: str) -> SqlTable:
    """Return the table of that name.

    Raises:
        SettingsError: it cannot hold posts, or would store in clear what is private in ``posts_topic``.
    """
    if name not in tables or tables[name].primary_key != ("post_id",):
        raise SettingsError(f"--table {name}: there is no such table with the primary key post_id", hint=_HINT)
    table = tables[name]
    columns = {column.name for column in table.columns}
    if missing := [column for column in _REQUIRED_COLUMNS if column not in columns]:
        raise SettingsError(f"--table {name}: it lacks {', '.join(missing)}", hint=_HINT)
    for setting, value in (("pseudonyms", gateway.pseudonyms), ("dropped_fields", gateway.dropped_fields)):
        for field in fields_of_topic(value, posts_topic):
            if field in columns and field not in fields_of_topic(value, table.topic):
                raise SettingsError(
                    f"--table {name}: {field} is private in {posts_topic}, but would be stored in clear here",
                    hint=f"add {name}:{field} to gateway.{setting}",
                )
    return table


def as_row(message: FeedMessage, columns: Collection[str]) -> dict[str, Any]:
    """Return the row of a post, an edit or a deletion, with those of its fields that are columns."""
    row = {"changed": message.fields.get("event_time"), **message.fields, "is_deleted": message.kind == "deletion"}
    return {name: value for name, value in row.items() if name in columns}
