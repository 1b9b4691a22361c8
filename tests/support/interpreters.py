"""Finds the Python that a release of fluvial needs."""

import subprocess
from pathlib import Path

from uv import find_uv_bin

# Releases up to 0.5 have no file that names a version.
FORMER_VERSIONS = ">=3.11,<3.14"


def find_python(checkout: Path) -> str | None:
    """Return an installed interpreter for the source in a folder. Nothing is downloaded."""
    version_file = checkout / ".python-version"
    versions = version_file.read_text().strip() if version_file.exists() else FORMER_VERSIONS
    command = [find_uv_bin(), "python", "find", "--system", "--no-project", "--no-python-downloads", versions]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip() or None
