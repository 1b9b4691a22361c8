"""Encodes and decodes the lists of views' saved rows, and tells the removal of unused files which files they need.

A "list" is a JSON file in the view's folder that names the files of its saved rows; the one with the highest version counts. Its
fields are opaque here, except for ``runs``, the lists of files. `views.saved.folder` gives them their meaning. "Optional" rows
only speed up queries that scan the view.
"""

import json
import re
import zlib
from collections.abc import Collection, Iterable
from typing import Any

from fluvial.base.formats.versions import VIEW_LIST
from fluvial.stream_apps.checkpoints.storage import FileStorage

VERSIONED_NAME = re.compile(r"(?P<folder>.*)/(?P<version>\d{20})(?P<suffix>\.json|-\w+\.parquet)")
# The errors of a damaged list.
LIST_ERRORS = (ValueError, KeyError, TypeError)
# A list has this entry beside its fields if only scans need its rows.
_OPTIONAL = "is_optional"


def encode_view_list(fields: dict[str, Any] | None, *, is_optional: bool = False) -> bytes:
    """Return the content of a list. That of a dropped view has no fields."""
    document = VIEW_LIST.add_version({"checksum": _compute_checksum(fields), "saved": fields})
    return json.dumps(document | ({_OPTIONAL: True} if is_optional else {})).encode()


def has_optional_rows(content: bytes) -> bool:
    """Return whether only scans need the rows of an intact list."""
    return _OPTIONAL in json.loads(content)


def decode_view_list(content: bytes, location: str) -> dict[str, Any] | None:
    """Return the fields of a list; None for a dropped view. Raises one of `LIST_ERRORS`, or `UnknownFormatError`."""
    document = VIEW_LIST.parse(content, location)
    fields: dict[str, Any] | None = document["saved"]
    if document["checksum"] != _compute_checksum(fields):
        raise ValueError("wrong checksum")
    return fields


def locate_view_list(folder: str, version: int) -> str:
    """Return the path of a list."""
    return f"{folder}/{version:020}.json"


def list_versions(storage: FileStorage, folder: str) -> list[int]:
    """Return the versions of the lists in the folder of a view. Blocking."""
    return [int(name["version"]) for name in _parse_names(storage.list_sizes(folder)) if name["suffix"] == ".json"]


def select_saved(storage: FileStorage, paths: Collection[str]) -> set[str]:
    """Return the files of views that their newest lists need, and those of lists that are being written. Blocking."""
    needed_paths = {path for path in paths if path.startswith(f"{storage.views_folder}/")}
    names = [name for name in _parse_names(needed_paths) if name["suffix"] != ".json"]
    for folder in sorted({name["folder"] for name in names}):
        version = max(list_versions(storage, folder), default=0)
        path = locate_view_list(folder, version)
        try:
            fields = decode_view_list(storage.get(path) or b"", f"{storage.url}/{path}")
        except LIST_ERRORS:
            continue  # it is damaged, or has just been replaced
        listed_paths = {f"{folder}/{file['name']}" for run in (fields["runs"] if fields else ()) for file in run}
        decided_paths = {name.string for name in names if name["folder"] == folder and int(name["version"]) <= version}
        needed_paths -= decided_paths - listed_paths
    return needed_paths


def _parse_names(paths: Iterable[str]) -> list[re.Match[str]]:
    return list(filter(None, map(VERSIONED_NAME.fullmatch, paths)))


def _compute_checksum(fields: object) -> int:
    return zlib.crc32(json.dumps(fields).encode())
