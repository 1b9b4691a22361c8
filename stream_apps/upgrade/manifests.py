"""What the manifests of 0.3 have in the place of directories and numbered links, and how its workers are stopped at newer ones.

Releases up to 0.4 take any header but their own for damage, and delete the checkpoint. So the header never changes.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any

# The array in which a component of 0.3 lists its files. All of them are in Kafka.
KAFKA_DIRECTORY = ":segments"
# A worker of 0.3 would drop stored tables, and continue views without their files. It takes another format for damage, and
# starts anew. But it stops at the checkpoint of another topic, whose name it prints.
_TABLES_NOTICE = " with stored tables: upgrade this worker"


def pop_kafka_directory(arrays: dict[str, Any]) -> dict[str, tuple[str, int]]:
    """Remove a component's `KAFKA_DIRECTORY`, and return the name and the checksum of each file, by its part of the state."""
    if KAFKA_DIRECTORY not in arrays:
        return {}
    return {
        part: (name, checksum) for part, (name, checksum) in json.loads(arrays.pop(KAFKA_DIRECTORY).tobytes()).items()
    }


def list_file_links(owner: str, names: Iterable[str]) -> set[bytes]:
    """Return the keys of the links that 0.3 has written, but not listed: one for each file, with its name."""
    return {f"{owner}|@{name}".encode() for name in names}


def add_tables_notice(values: Mapping[str, Any], arrays: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the values of a manifest. If 0.3 would misread the checkpoint, they have a topic at which it stops."""
    has_files = any(name.startswith("table:") or ":files" in component for name, component in arrays.items())
    if (has_files or "shares_blocks" in values) and "topic" in values:
        return {**values, "topic": values["topic"] + _TABLES_NOTICE}
    return dict(values)


def remove_tables_notice(values: dict[str, Any]) -> dict[str, Any]:
    """Undo `add_tables_notice`."""
    return {**values, "topic": values["topic"].removesuffix(_TABLES_NOTICE)} if "topic" in values else values
