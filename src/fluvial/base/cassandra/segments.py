"""Corrects how the driver's connections receive the segments of protocol version 5.

In that version, messages travel in frames with a header and checksums, which the driver calls segments.
"""

from typing import Any


class WholeSegments:
    """A mixin for the driver's connection classes. List it before the driver's class among the bases."""

    _io_buffer: Any
    _iobuf: Any

    def _process_segment_buffer(self) -> None:
        """Keep the first bytes of a segment's header. The driver would drop them, and then fail all requests in flight."""
        super()._process_segment_buffer()  # type: ignore[misc]
        if not self._io_buffer.has_consumed_segment:
            self._iobuf.seek(0)
