"""The system variables of a MySQL connection, with their types and defaults.

Drivers read and set several variables when they connect. An unknown variable is null, which makes some drivers crash.
"""

from collections.abc import Callable
from typing import Any

from mysql_mimic.variables import SYSTEM_VARIABLES

from fluvial.serving.api.mysql.stream import MAX_REQUEST_BYTES
from fluvial.version import __version__

# Name: type, default, whether a client can set it.
_Variables = dict[str, tuple[Callable[[Any], Any], Any, bool]]

_OWN: _Variables = {
    "max_read": (int, None, True),
    "sql_dialect": (str.lower, "mysql", True),
    "time_zone": (str, "SYSTEM", True),
    "max_allowed_packet": (int, MAX_REQUEST_BYTES, False),
    "sql_mode": (str, "NO_BACKSLASH_ESCAPES", False),
    "license": (str, "Apache-2.0", False),
    "version_comment": (str, f"fluvial {__version__}", False),
}
# These have no effect here. They have the values of a server without these features.
_FOR_DRIVERS: _Variables = {
    "auto_increment_offset": (int, 1, True),
    "character_set_system": (str, "utf8mb4", False),
    "have_query_cache": (str, "NO", False),
    "hostname": (str, "fluvial", False),
    "language": (str, "", False),
    "net_read_timeout": (int, 30, True),
    "protocol_version": (int, 10, False),
    "query_cache_size": (int, 0, False),
    "query_cache_type": (str, "OFF", False),
    "read_only": (bool, True, False),
    "server_id": (int, 0, False),
    # Empty, so that a driver does not try to change to a Unix socket.
    "socket": (str, "", False),
    "sql_safe_updates": (bool, False, True),
    # The names before MySQL 8.
    "tx_isolation": SYSTEM_VARIABLES["transaction_isolation"],
    "tx_read_only": SYSTEM_VARIABLES["transaction_read_only"],
}
VARIABLES: _Variables = SYSTEM_VARIABLES | _FOR_DRIVERS | _OWN
