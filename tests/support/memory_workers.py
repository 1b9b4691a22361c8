"""The workers of `fluvial.testing.run`, for tests that publish events step by step."""

from collections.abc import Sequence

from fluvial.testing import memory, timeline
from fluvial.testing.inputs import Event


class MemoryWorker(memory.MemoryWorker):
    """A worker that also takes events which are not encoded yet."""

    def publish_events(self, topic: str, events: Sequence[Event]) -> None:
        """Append events to a topic, with its record key."""
        self.publish_records(topic, self._deployment.encode_events(topic, events))


class TimelineWorker(MemoryWorker, timeline.TimelineWorker):
    """Such a worker whose clock advances."""
