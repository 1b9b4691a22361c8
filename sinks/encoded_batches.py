"""Lets the sink send CQL batches through the Cassandra driver although their rows are already encoded.

`EncodedBatch` is a ``BatchStatement``, so routing, timeouts and callbacks are the driver's own; `EncodedBatchProtocol` writes its
rows into the message unchanged, where the driver would encode every cell. tests/contract/test_driver_internals.py verifies what
this relies on.
"""

import io
from collections.abc import Iterator
from typing import Any

from cassandra.protocol import BatchMessage, ProtocolHandler
from cassandra.query import BatchStatement, BatchType

# The bytes of a BATCH message before its rows.
KIND_AND_COUNT = 3


class EncodedBatchRows:
    """Encoded rows of a BATCH message, in place of the driver's list of tuples."""

    __slots__ = ("body", "count")

    def __init__(self, count: int, body: memoryview) -> None:
        self.count = count
        self.body = body

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[Any]:
        raise TypeError(
            "the rows are already encoded: the session needs EncodedBatchProtocol as client_protocol_handler"
        )


class EncodedBatch(BatchStatement):  # type: ignore[misc]
    """An unlogged, idempotent batch of encoded rows of one partition."""

    def __init__(self, keyspace: str, routing_key: bytes, rows: EncodedBatchRows) -> None:
        super().__init__(BatchType.UNLOGGED)
        self.keyspace = keyspace
        self.is_idempotent = True
        self._routing_key = routing_key
        self._statements_and_parameters = rows


class EncodedBatchMessage(BatchMessage):  # type: ignore[misc]
    """A BATCH message of encoded rows."""

    queries: Any

    @classmethod
    def of(cls, message: BatchMessage) -> "EncodedBatchMessage":
        """Convert the message that the driver created for a `EncodedBatch`."""
        encoded = cls(
            message.batch_type,
            message.queries,
            message.consistency_level,
            message.serial_consistency_level,
            message.timestamp,
            message.keyspace,
        )
        encoded.tracing = message.tracing
        encoded.custom_payload = message.custom_payload
        return encoded

    def send_body(self, f: Any, protocol_version: int) -> None:
        """Write type and count, the encoded rows, and the fields that the driver writes after the rows."""
        rows = self.queries
        frame = io.BytesIO()
        self.queries = ()
        try:
            super().send_body(frame, protocol_version)
        finally:
            self.queries = rows
        f.write(frame.getvalue()[:1] + rows.count.to_bytes(KIND_AND_COUNT - 1, "big"))
        f.write(rows.body)
        f.write(frame.getvalue()[KIND_AND_COUNT:])


class EncodedBatchProtocol(ProtocolHandler):  # type: ignore[misc]
    """The driver's protocol handler, extended by encoded batches; use it as a session's ``client_protocol_handler``."""

    @classmethod
    def encode_message(
        cls, msg: Any, stream_id: int, protocol_version: int, compressor: Any, allow_beta_protocol_version: bool
    ) -> Any:
        """Encode a message; see the driver's ``ProtocolHandler``."""
        if isinstance(msg, BatchMessage) and isinstance(msg.queries, EncodedBatchRows):
            msg = EncodedBatchMessage.of(msg)
        return super().encode_message(msg, stream_id, protocol_version, compressor, allow_beta_protocol_version)
