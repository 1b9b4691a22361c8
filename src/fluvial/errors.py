"""The errors that several parts of fluvial raise. A message says what happened and where, its hint what to do next."""

# A service that starts cannot tell a new deployment from one whose servers have lost their data.
CREATION_HINT = "`fluvial init` creates it; after a loss of data, run `fluvial storage restore` instead"


class FluvialError(Exception):
    """Base class of all errors that fluvial raises intentionally.

    The message says what happened and where; ``hint`` is the next step. The command line prints both, without a traceback.
    """

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint

    def __str__(self) -> str:
        return f"{self.message}; {self.hint}" if self.hint else self.message


class SettingsError(FluvialError):
    """A setting is unknown, malformed or contradicts another."""


class ClusterError(FluvialError):
    """A local server could not be downloaded, started or stopped."""


class ProvisioningError(FluvialError):
    """A topic, subject or table exists with settings that differ from the declaration."""


class SchemaError(FluvialError):
    """A schema is unknown, unsupported or incompatible with the reader's schema."""


class TransportError(FluvialError):
    """Record batches could not be fetched, verified or acknowledged."""


class CorruptRecordBatchError(TransportError):
    """A record batch has a wrong checksum or cannot be parsed."""


class LeaseHeldError(FluvialError):
    """Another command is changing the deployment. This one has changed nothing."""


class LeaseLostError(FluvialError):
    """Another command has taken over the deployment, because this one was silent. It changes nothing more."""


class DeletionError(FluvialError):
    """A ``DELETE`` of events is not possible now. It has removed nothing."""


class PublishError(FluvialError):
    """A record was not acknowledged by Kafka; it may or may not be in the log."""


class CheckpointError(FluvialError):
    """A checkpoint is corrupt, has an unsupported version, or does not match the topics or declarations."""


class StorageError(FluvialError):
    """The files of tables and views cannot be used."""


class StorageUnavailableError(StorageError):
    """The storage does not answer, or refuses a request. No file is known to be lost."""


class OutdatedStorageError(StorageError):
    """The storage is an earlier copy of the deployment's folder: that was moved, or set back."""


class LostFileError(StorageError):
    """A file of a table or view is missing or damaged."""


class UnknownFormatError(FluvialError):
    """A newer release has stored this data. It is not damaged, and must not be skipped, replaced or deleted."""


class UnknownCheckpointFormatError(UnknownFormatError, CheckpointError):
    """A newer release has written a checkpoint."""


class UnknownDeploymentFormatError(UnknownFormatError, TransportError):
    """A newer release has written the record of the deployment."""


class UnknownListFormatError(UnknownFormatError, StorageError):
    """A newer release has written the list of a table's files."""


class PipelineError(FluvialError):
    """A declaration is invalid, or contradicts another."""


class SinkError(FluvialError):
    """Cassandra rejected a write, and a retry cannot succeed."""


class DeadLetterLimitError(FluvialError):
    """A partition has so many invalid records that pausing it is safer than dead-lettering all of them."""


class AuditError(FluvialError):
    """An audit could not be completed: its result is unknown, neither correct nor wrong."""


class LostStateError(LostFileError):
    """A worker's state lacks a file. ``owner`` is its view or table; None if the last checkpoint does not need the file."""

    def __init__(self, message: str, *, hint: str = "", owner: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.owner = owner


class MoveError(FluvialError):
    """The state of a table or view cannot be divided among other tasks."""


class StaleViewError(FluvialError):
    """A view has not got the acknowledged events within a reader's time limit."""


class ViewMemoryError(FluvialError):
    """A statement of a view needs more memory than the worker allows. ``view`` is None until its operator has added it."""

    def __init__(self, message: str, *, hint: str = "", view: str | None = None) -> None:
        super().__init__(message, hint=hint)
        self.view = view
