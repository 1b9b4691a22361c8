"""Virtual environments of the compared Python systems and of tools, whose dependencies conflict with fluvial's.

``python tests/bench/environments.py`` creates all of them, for a benchmark without network.
"""

import subprocess
from collections.abc import Callable
from pathlib import Path

from uv import find_uv_bin

# DuckDB 1.1.3 has no builds for a later Python, and the peers were pinned for these versions.
PYTHON_VERSIONS = ">=3.11,<3.14"
BUILD = Path(__file__).resolve().parents[2] / "build"
PACKAGES = {
    # ClickHouse 25.8. Later releases of this library refuse tables with the Kafka engine.
    "clickhouse": ("chdb==3.7.2",),
    # Pathway imports a class that later releases of OpenTelemetry lack.
    "pathway": ("pathway==0.33.0", "opentelemetry-sdk==1.38.0", "opentelemetry-exporter-otlp-proto-grpc==1.38.0"),
    # The generator of TPC-H's data, and a release of DuckDB that includes its queries.
    "tpch": ("tpchgen-cli==4.0.0", "duckdb==1.1.3"),
}


class UnavailableError(Exception):
    """A compared system is not available; the message says why."""


def python(name: str, echo: Callable[[str], None]) -> Path:
    """Return the interpreter of a system's environment, which is created on first use.

    Raises:
        UnavailableError: the packages cannot be installed.
    """
    folder, packages = BUILD / f"bench-{name}", PACKAGES[name]
    interpreter, installed = folder / "bin" / "python", folder / "packages.txt"
    if installed.exists() and installed.read_text().split() == list(packages):
        return interpreter
    echo(f"installing {packages[0]} into {folder}")
    search = ["--no-project", "--no-python-downloads", "--python", PYTHON_VERSIONS]
    for command in (
        [find_uv_bin(), "venv", "--quiet", "--clear", "--seed", *search, str(folder)],
        [str(interpreter), "-m", "pip", "install", "--quiet", "--disable-pip-version-check", *packages],
    ):
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            lines = (done.stderr or done.stdout).strip().splitlines() or ["no reason given"]
            raise UnavailableError(f"{packages[0]} cannot be installed: {lines[-1]}")
    installed.write_text("\n".join(packages))
    return interpreter


if __name__ == "__main__":
    for system in PACKAGES:
        python(system, print)
