"""Apache Iceberg tables of archived topics, through the package ``pyiceberg``.

The archiver adds its finished files to these tables, without copying them. A table's properties have the offset at which its
files of each partition end, which changes in the same commit that adds files. So each file is added once, even if an archiver
dies or runs twice, or another program has merged files of the table.
"""

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import pyarrow as pa

from fluvial.base.archive.microseconds import milliseconds_error
from fluvial.base.archive.profiles import choose_profile
from fluvial.base.archive.reader import archived_files, open_file
from fluvial.base.archive.storage import ArchiveError, ArchiveFile, ArchiveStorage
from fluvial.base.formats.columnar.records import EVERY_PARTITION

try:
    from pyiceberg.catalog import Catalog, load_catalog
    from pyiceberg.exceptions import CommitFailedException, NoSuchTableError, RESTError
except ImportError:
    raise ArchiveError(
        "Iceberg tables need the package pyiceberg", hint="install it with: pip install pyiceberg"
    ) from None

ARCHIVE = "fluvial.archive"
NEXT_OFFSET = "fluvial.next-offset."
TIME_UNIT = "fluvial.time-unit"
PROPERTIES = {
    TIME_UNIT: "us",
    # Otherwise programs that expire snapshots or drop the table would delete files of the archive.
    "gc.enabled": "false",
    "commit.manifest-merge.enabled": "true",
    "write.metadata.delete-after-commit.enabled": "true",
}
# Each commit writes the list of all snapshots again.
KEPT_SNAPSHOTS = 500
TRIES = 10
_ACCOUNT_VARIABLE = "AZURE_STORAGE_ACCOUNT_NAME"


class IcebergTables:
    """Tables in a namespace of pyiceberg's default catalogue, one for each topic: ``iot.readings`` is ``iot_readings``."""

    def __init__(self, namespace: str, catalog: Catalog | None = None, partitions: range = EVERY_PARTITION) -> None:
        """Connect to the catalogue, and create the namespace if it does not exist.

        Only files of ``partitions`` are added: a listing may miss files that another archiver is publishing.

        Raises:
            ArchiveError: pyiceberg is not configured, or the catalogue does not answer.
        """
        self._namespace = namespace
        self._partitions = partitions
        # It warns about each column without statistics, such as the value of raw records.
        logging.getLogger("pyiceberg.io.pyarrow").setLevel(logging.ERROR)
        with self._errors():
            self._catalog = catalog or load_catalog()
            self._catalog.create_namespace_if_not_exists(namespace)

    def add(self, storage: ArchiveStorage, topic: str) -> int:
        """Add the finished files of a topic that its table does not have yet, in one commit. Return their number.

        Raises:
            ArchiveError: the table belongs to another archive, a file has times in milliseconds, or the catalogue does not
                answer.
        """
        with self._errors():
            for _ in range(TRIES - 1):
                with suppress(CommitFailedException):  # another process has changed the table
                    return self._add(storage, topic)
            return self._add(storage, topic)

    def _add(self, storage: ArchiveStorage, topic: str) -> int:
        partitions = [p for p in storage.partitions(topic) if p in self._partitions]
        files = [(p, file) for p in partitions for file in archived_files(storage, topic, p)]
        if not files:
            return 0
        name = f"{self._namespace}.{re.sub('[^A-Za-z0-9_]', '_', topic)}"
        archive = _url(files[0][1]).rpartition("/partition=")[0]
        try:
            table = self._catalog.load_table(name)
        except NoSuchTableError:
            properties = PROPERTIES | {ARCHIVE: archive}
            table = self._catalog.create_table_if_not_exists(name, _schema(topic, *files[0]), properties=properties)
        if table.properties.get(ARCHIVE) != archive:
            raise ArchiveError(f"the Iceberg table {name} is not of {archive}", hint="choose another namespace")
        if TIME_UNIT not in table.properties:
            raise ArchiveError(
                f"the Iceberg table {name} was created with files in milliseconds, in which its filters miss rows",
                hint="drop it without purging its files; the next run creates it again",
            )
        snapshots = table.snapshots()
        if len(snapshots) > 2 * KEPT_SNAPSHOTS:
            oldest = datetime.fromtimestamp(snapshots[-KEPT_SNAPSHOTS].timestamp_ms / 1000, UTC)
            table.maintenance.expire_snapshots().older_than(oldest).commit()  # also updates `table`
        new = [(p, file) for p, file in files if file.first >= int(table.properties.get(f"{NEXT_OFFSET}{p}", 0))]
        if not new:
            return 0
        # Only in this process: pyiceberg's own retries would add files that another process has added meanwhile.
        table.metadata.properties["commit.retry.num-retries"] = "0"
        with table.transaction() as change:
            with change.update_schema() as columns:
                columns.union_by_name(
                    pa.unify_schemas([_schema(topic, *file) for file in new], promote_options="permissive")
                )
            change.set_properties({f"{NEXT_OFFSET}{p}": str(file.next) for p, file in new})
            change.add_files([_url(file) for _, file in new], check_duplicate_files=False)
        return len(new)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (CommitFailedException, RESTError, OSError, ValueError) as e:
            raise ArchiveError(
                f"cannot change Iceberg tables in {self._namespace}: {e}",
                hint="check pyiceberg's configuration; the archive is complete, and the next run adds its files",
            ) from None


def _schema(topic: str, partition: int, file: ArchiveFile) -> pa.Schema:
    parquet, footer = open_file(file, topic, partition)
    with parquet:
        if footer.time_unit != "us":
            raise milliseconds_error(file.storage, topic)
        return parquet.schema_arrow.remove_metadata()


def _url(file: ArchiveFile) -> str:
    """Return the URL by which query engines know the file."""
    if file.local:
        return f"file://{file.path.absolute()}"
    if not file.location.startswith("az://"):
        return file.location
    profile = choose_profile(file.location)
    if not (account := profile.variables.get(_ACCOUNT_VARIABLE)):
        hint = f"set {profile.name_variable(_ACCOUNT_VARIABLE)}"
        raise ArchiveError("Iceberg tables need the name of the storage account", hint=hint)
    container, _, path = file.location.removeprefix("az://").partition("/")
    return f"abfss://{container}@{account}.dfs.core.windows.net/{path}"
