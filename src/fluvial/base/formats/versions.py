"""The versions of what fluvial stores, and the check with which readers begin.

Writers write only the newest version. Older data is converted when it is loaded, by the folders named ``upgrade``, so no other
code looks at a version.

Damaged data may be replaced, but data of a newer release may be the only copy. So readers check the version before anything else,
and stop if they don't know it. docs/reference/formats.md lists the versions, and says how to add one.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from fluvial.errors import (
    UnknownCheckpointFormatError,
    UnknownDeploymentFormatError,
    UnknownFormatError,
    UnknownListFormatError,
)

FORMAT_FIELD = "format"


@dataclass(frozen=True, slots=True)
class StoredFormat:
    """A kind of stored data. Methods raise ``error_class``; their ``location`` tells users where the data is.

    Attributes:
        newest: the version that this release writes. It reads all versions up to that one.
        field: the field of a JSON object that has its version. Data without it has the first version.
    """

    name: str
    newest: int
    field: str = FORMAT_FIELD
    error_class: type[UnknownFormatError] = UnknownFormatError

    def add_version(self, document: Mapping[str, Any]) -> dict[str, Any]:
        """Return a JSON object that is about to be stored, with the newest version as its first field."""
        return {self.field: self.newest} | {name: value for name, value in document.items() if name != self.field}

    def remove_version(self, document: Mapping[str, Any], location: str) -> dict[str, Any]:
        """Return a parsed JSON object without its version, which must be a known one."""
        self.require_known(document, location)
        return {name: value for name, value in document.items() if name != self.field}

    def require_version(self, version: object, location: str) -> None:
        """Refuse an unknown version, which is a number or its text."""
        if str(version) not in map(str, range(1, self.newest + 1)):
            raise self.build_error(location, f"format {version!s:.20}, and this release reads up to {self.newest}")

    def require_known(self, document: object, location: str) -> None:
        """Refuse a parsed JSON value that names an unknown version."""
        if isinstance(document, dict) and self.field in document:
            self.require_version(document[self.field], location)

    def require_known_fields(self, document: Mapping[str, Any], known_fields: Iterable[str], location: str) -> None:
        """Raise an error if an object has an unknown version, or any field that is not among the known ones."""
        self.require_known(document, location)
        if unknown_fields := document.keys() - set(known_fields):
            raise self.build_error(location, f"the field {min(unknown_fields)!r}")

    def parse(self, text: str | bytes, location: str) -> Any:
        """Return the JSON value of a known version. Raises `ValueError` if the text is not JSON."""
        document = json.loads(text)
        self.require_known(document, location)
        return document

    def build_error(self, location: str, unknown_part: str) -> UnknownFormatError:
        """Return the error for data that has something unknown."""
        return self.error_class(
            f"{location}: the {self.name} was written by a newer release of fluvial: it has {unknown_part}",
            hint="upgrade fluvial here, and delete nothing",
        )


# In Kafka.
CHECKPOINT = StoredFormat("checkpoint", 7, error_class=UnknownCheckpointFormatError)
STORAGE_REGISTRATION = StoredFormat("storage registration", 1)
DEPLOYMENT_RECORD = StoredFormat("deployment record", 9, error_class=UnknownDeploymentFormatError)
CONVERSION = StoredFormat("conversion of pipelines", 1, error_class=UnknownDeploymentFormatError)
DECLARATIONS = StoredFormat("text of the declarations", 1, error_class=UnknownDeploymentFormatError)
COMMAND_LEASE = StoredFormat("command lease", 1)
ERASURE_ENTRY = StoredFormat("erasure entry", 2)
DEAD_LETTER_RESOLUTION = StoredFormat("dead letter mark", 1)
FEED_CURSOR = StoredFormat("feed cursor", 1)
KEY_FINGERPRINTS = StoredFormat("key fingerprints", 1)
COPIER_POSITION = StoredFormat("copier position", 1, "version")
MARK = StoredFormat("mark", 3)
SHUFFLE_MESSAGE = StoredFormat("shuffle message", 2)
PACK = StoredFormat("pack", 2)
RESULT_RECORD = StoredFormat("result record", 1)
COMMIT_METADATA = StoredFormat("commit metadata", 1)

# In the storage and in backups.
STORAGE_FOLDER = StoredFormat("storage folder", 1)
TABLE_LIST = StoredFormat("table list", 3, error_class=UnknownListFormatError)
SNAPSHOT = StoredFormat("snapshot", 1)
ROW_FILE = StoredFormat("row file", 3)
VIEW_LIST = StoredFormat("view list", 1)
ARCHIVE_FILE = StoredFormat("archive file", 3)

# In Cassandra.
VIEW_LAYOUT = StoredFormat("view layout", 1)
SINK_PROGRESS = StoredFormat("sink mark", 1)

# On local disks.
KEY_FILE = StoredFormat("key file", 2, "version")
MQTT_STATE = StoredFormat("MQTT state", 1)
CLUSTER_STATE = StoredFormat("cluster state", 1, "version")
