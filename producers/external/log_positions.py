"""Turns the position of a Debezium change in its database's log into fields that workers can compare.

Workers order the changes of a row by these hidden fields. Positions are written as texts that sort like the log, for PostgreSQL,
MySQL, MariaDB and SQL Server.
"""

import re
from collections.abc import Mapping
from typing import Any

from fluvial.base.formats.avro.change_fields import CHANGE_SEQUENCE, CHANGE_TABLE
from fluvial.base.formats.avro.sql_types import IS_SNAPSHOT, SOURCE_MS, SOURCE_POSITION
from fluvial.producers.convert.mapping import PayloadError

_PREVIOUS_COMMIT = re.compile(r'\["([0-9]{1,20})"')
_GTID = re.compile(r"([^,/]+)[:-]([0-9]{1,20})")


def read_origin(source: Mapping[str, Any], operation: str) -> dict[str, Any]:
    """Return the hidden fields for the ``source`` object of a change event. The ``operation`` "r" is a row of a snapshot.

    Raises:
        PayloadError: its position is invalid.
    """
    try:
        position = _read_position(source)
    except ValueError, TypeError, OverflowError:
        raise PayloadError("source has an invalid log position") from None
    # A snapshot has the position at which the next change will be written, so it must sort before that.
    if position is not None and operation != "r":
        position += "+"
    table = ".".join(str(source[name]) for name in ("db", "schema", "table") if source.get(name))
    return {
        SOURCE_POSITION: position,
        SOURCE_MS: source.get("ts_ms") or (0 if position else None),
        IS_SNAPSHOT: operation == "r",
        CHANGE_SEQUENCE: position and _read_sequence(source, position, operation),
        CHANGE_TABLE: table if source.get("table") else None,
    }


def _read_sequence(source: Mapping[str, Any], position: str, operation: str) -> str | None:
    """Return the change's place in the order of commits, as ``log/ordinal``. Only ordinals of the same log are comparable."""
    if source["connector"] == "postgresql":
        if operation == "r":
            return f"/{position}"
        # An insert that waits for another transaction is logged before that one's delete, but committed after it.
        commit = _PREVIOUS_COMMIT.match(str(source.get("sequence")))
        return f"/{int(commit[1]):016x}:{position}" if commit else None
    if source["connector"] == "sqlserver":
        # Within a transaction, ``change_lsn`` can fall.
        return f"/{source['commit_lsn']}".lower()
    # Files and positions are those of one server, and the connector may move to a replica.
    if gtid := _GTID.fullmatch(str(source.get("gtid"))):
        return f"{gtid[1]}/{int(gtid[2]):016x}"
    return f"{source.get('server_id')} {source['file']}/{position}"


def _read_position(source: Mapping[str, Any]) -> str | None:
    """Return a text that sorts like the database's log. Protobuf may have 0 or "" for what is missing."""
    connector = source.get("connector")
    if source.get("snapshot") == "incremental":
        return None
    if connector == "postgresql" and source.get("lsn"):
        return f"{int(source['lsn']):016x}"
    if connector in ("mysql", "mariadb") and source.get("file"):
        # Without ``row``: it starts again in each event, and the events of a compressed transaction share ``pos``.
        return f"{int(str(source['file']).rpartition('.')[2]):08x}:{int(source.get('pos') or 0):016x}"
    if connector == "sqlserver" and source.get("commit_lsn"):
        return f"{source['commit_lsn']}:{source.get('change_lsn') or ''}".lower()
    return None
