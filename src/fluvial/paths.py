"""Parses the paths and object-store URLs that users give, and locates the cache, private temporary folders and the source files.

Where a local path is needed, a URL is rejected before anything is created. The device client includes this file.
"""

from __future__ import annotations

import os
import re
import stat
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from urllib.parse import unquote

from .errors import FluvialError, SettingsError

# One letter before the colon is a drive, not a scheme.
_URL = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+)://")
_OBJECT_URL = re.compile(r"(s3|gs|az|hdfs)://", re.IGNORECASE)


class NotLocalError(SettingsError, ValueError):
    """A URL was given where a local path is needed. As a ValueError it also fails the validation of a setting."""


def local_path(given: str | Path, name: str = "") -> Path:
    """Return the path in a text, which may be a ``file:///`` URL.

    ``name`` names the value in the error message. Pass the original text: the `Path` of ``s3://bucket/x`` is the relative
    path ``s3:/bucket/x``.

    Raises:
        NotLocalError: the text is any other URL. The message does not contain it, since it may include a secret.
    """
    if isinstance(given, Path) or (url := _URL.match(given)) is None:
        return Path(given)
    scheme, path = url[1].lower(), given[url.end() :].removeprefix("localhost")
    if scheme == "file" and path.startswith("/"):
        return Path(unquote(path))
    raise NotLocalError(
        f"{name}{': ' if name else ''}{scheme}:// URLs are not supported here, only local paths",
        hint="use a local path, and copy the files with the tools of that storage",
    )


def object_url(place: object) -> str | None:
    """Return the URL of an object store or HDFS that archives can be in, without a final slash; None for everything else.

    Raises:
        SettingsError: it has options or credentials. The message does not contain them.
    """
    if not isinstance(place, str) or (url := _OBJECT_URL.match(place)) is None:
        return None
    rest = place[url.end() :].rstrip("/")
    if not rest or re.search(r"[?#@]", rest):
        raise SettingsError(
            f"{url[0]} URLs of archives consist of a bucket or host and a folder, without options and credentials",
            hint="set the region, the account and the credentials in the environment: docs/reference/storage.md",
        )
    return f"{url[0].lower()}{rest}"


def cache_dir(environ: Mapping[str, str] = os.environ) -> Path:
    """Return FLUVIAL_CACHE_DIR, or ``fluvial`` under XDG_CACHE_HOME or ``~/.cache``.

    Raises:
        NotLocalError: FLUVIAL_CACHE_DIR is a URL.
    """
    if named := environ.get("FLUVIAL_CACHE_DIR"):
        return local_path(named, "FLUVIAL_CACHE_DIR")
    return Path(environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fluvial"


def private_folder(name: str) -> Path:
    """Return this user's folder of a given name in the directory for temporary files, and create it if necessary.

    Its path is predictable, so another user may have created it first, or a link.

    Raises:
        FluvialError: it does not belong to this user, or is no folder.
    """
    folder = Path(tempfile.gettempdir()) / f"fluvial-{os.getuid()}-{name}"
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700)
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
        raise FluvialError(
            f"{folder} is not a folder of this user", hint="remove it, or set TMPDIR to another directory"
        )
    if found.st_mode & 0o077:
        folder.chmod(0o700)
    return folder


@cache
def list_source_files() -> tuple[str, ...]:
    """Return the Python files of the package, sorted."""
    paths: list[str] = []
    # In a checkout, four folders of the package are links.
    for folder, subfolders, names in os.walk(Path(__file__).parent, followlinks=True):
        subfolders[:] = [name for name in subfolders if name != "__pycache__"]
        paths += (f"{folder}/{name}" for name in names if name.endswith(".py"))
    return tuple(sorted(paths))
