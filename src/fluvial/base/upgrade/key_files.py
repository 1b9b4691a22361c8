"""Converts the key files of releases up to 0.6, which have version 1 and other names for some permissions."""

from collections.abc import Mapping
from typing import Any

from fluvial.base.formats.versions import KEY_FILE

_NEW_NAMES = {"all": "all-views", "raw:all": "all-tables", "pipeline": "deployment-status"}
_OLD_TABLE_PREFIX = "raw:"
_NEW_TABLE_PREFIX = "table:"
_VOID_PREFIX = "void:"


def upgrade_keys(document: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the keys of a parsed file in the newest form."""
    if int(document.get(KEY_FILE.field, 1)) > 1:
        return list(document["keys"])
    return [{**key, "tables": list(map(_convert_permission, key.get("tables", ())))} for key in document["keys"]]


def _convert_permission(permission: str) -> str:
    """Return the present name of a permission. It never allows more than it did in version 1."""
    lower_case = permission.lower()
    if lower_case.startswith(_OLD_TABLE_PREFIX):
        return _NEW_NAMES.get(lower_case, _NEW_TABLE_PREFIX + lower_case.removeprefix(_OLD_TABLE_PREFIX))
    if permission in _NEW_NAMES.values() or lower_case.startswith(_NEW_TABLE_PREFIX):
        # This name allowed nothing. It stays in the list, because a key without any permission may publish anything.
        return _VOID_PREFIX + permission
    return _NEW_NAMES.get(permission, permission)
