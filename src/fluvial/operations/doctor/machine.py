"""The checks of `fluvial doctor` for this machine: package versions, free disk space, and API keys that expire soon."""

import re
import shutil
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from fluvial.base.web.keys import KeyFile
from fluvial.deployment.monitoring.observations import Problem
from fluvial.settings import Settings

# How long before their expiry API keys are reported.
EXPIRY_DAYS = 14

FREE_SHARE, FREE_BYTES = 0.1, 5 << 30
# Private APIs of Faust and of the driver are used, so other versions of them are untested.
_PINNED = re.compile(r"^([A-Za-z0-9._-]+)(?:\[[^\]]*\])?==([0-9.]+)")


def check_packages(declared: Iterable[str] | None = None) -> list[Problem]:
    """Return the pinned packages whose installed version is not the tested one."""
    findings = []
    for line in requires("fluvial") or [] if declared is None else declared:
        pinned = _PINNED.match(line)
        if pinned is None or "extra ==" in line:
            continue
        name, pinned_version = pinned.groups()
        try:
            installed = version(name)
        except PackageNotFoundError:
            installed = "missing"
        if installed != pinned_version:
            problem = f"{name} is {installed}, tested with {pinned_version}"
            remedy = f"pip install {name}=={pinned_version}"
            findings.append(
                Problem(problem, remedy, "fluvial uses its private API, which may differ", "versions", "error")
            )
    return findings or [
        Problem(f"fluvial {version('fluvial')}, pinned packages as tested", area="versions", level="ok")
    ]


def check_disk(directory: Path) -> Iterator[Problem]:
    """Check the free space on the local cluster's disk."""
    if not directory.exists():
        return
    usage = shutil.disk_usage(directory)
    message = f"{usage.free / 2**30:.1f} GiB of {usage.total / 2**30:.0f} free at {directory}"
    if usage.free < min(FREE_BYTES, FREE_SHARE * usage.total):
        yield Problem(
            message, "free disk space, reduce kafka.retention_hours, or run `fluvial down --delete`",
            "Kafka stops when its disk is full, and Cassandra needs space for compaction", "disk",
            "error" if usage.free < FREE_BYTES / 10 else "warning",
        )  # fmt: skip
    else:
        yield Problem(message, area="disk", level="ok")


def check_keys(settings: Settings) -> Iterator[Problem]:
    """Return the API keys that expire soon.

    Raises:
        ApiKeyError: a key file cannot be read.
    """
    soon = datetime.now(UTC) + timedelta(days=EXPIRY_DAYS)
    for file in dict.fromkeys((settings.gateway.keys_file, settings.api.keys_file)):
        for key in KeyFile(file).all():
            if key.valid and key.expires and datetime.fromisoformat(key.expires) < soon:
                yield Problem(
                    f"the API key {key.name} expires on {key.expires[:10]}",
                    f"fluvial keys revoke {key.name}, then create a new key", "its clients will be rejected", "keys",
                )  # fmt: skip
