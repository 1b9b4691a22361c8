"""librdkafka's mock cluster: brokers in this process, whose partition leaders and responses a test controls.

The Python package does not expose it, but the bundled librdkafka does (``rdkafka_mock.h``).
"""

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import confluent_kafka

from fluvial.settings import KafkaSettings

PRODUCER = 0
# Broker ids. The second broker is always down.
UP, DOWN = 1, 2


class MockKafka:
    """A cluster whose partitions can be made unavailable one by one."""

    def __init__(self, library: ctypes.CDLL, cluster: ctypes.c_void_p) -> None:
        self._library = library
        self._cluster = cluster
        self.settings = KafkaSettings(brokers=library.rd_kafka_mock_cluster_bootstraps(cluster).decode().split(",")[0])

    def create_topic(self, name: str, partitions: int = 1) -> None:
        """Create a topic whose partitions are all available."""
        assert not self._library.rd_kafka_mock_topic_create(self._cluster, name.encode(), partitions, 1)
        for partition in range(partitions):
            self.give_back(name, partition)

    def coordinate(self, group: str) -> None:
        """Make the running broker the coordinator of a consumer group."""
        assert not self._library.rd_kafka_mock_coordinator_set(self._cluster, b"group", group.encode(), UP)

    def take_away(self, topic: str, partition: int = 0) -> None:
        """Make a partition unavailable for reads and writes: its leader becomes the broker that is down."""
        self._set_leader(topic, partition, DOWN)

    def give_back(self, topic: str, partition: int = 0) -> None:
        """Make a partition available again."""
        self._set_leader(topic, partition, UP)

    def answer_with_errors(self, api_key: int, *errors: int) -> None:
        """Respond to the next requests of this kind with these error codes."""
        codes = (ctypes.c_int * len(errors))(*errors)
        self._library.rd_kafka_mock_push_request_errors_array(self._cluster, api_key, len(errors), codes)

    def set_topic_error(self, topic: str, error: int) -> None:
        """Report an error for a topic in the metadata."""
        self._library.rd_kafka_mock_topic_set_error(self._cluster, topic.encode(), error)

    def _set_leader(self, topic: str, partition: int, broker: int) -> None:
        assert not self._library.rd_kafka_mock_partition_set_leader(self._cluster, topic.encode(), partition, broker)


@contextmanager
def mock_kafka() -> Iterator[MockKafka]:
    library = _library()
    error = ctypes.create_string_buffer(512)
    handle = library.rd_kafka_new(PRODUCER, None, error, len(error))
    assert handle, error.value
    client = ctypes.c_void_p(handle)
    cluster = ctypes.c_void_p(library.rd_kafka_mock_cluster_new(client, DOWN))
    assert not library.rd_kafka_mock_broker_set_down(cluster, DOWN)
    try:
        yield MockKafka(library, cluster)
    finally:
        library.rd_kafka_mock_cluster_destroy(cluster)
        library.rd_kafka_destroy(client)


def _library() -> ctypes.CDLL:
    package = Path(confluent_kafka.__file__).parent
    libraries = [*package.parent.glob("confluent_kafka.libs/librdkafka*"), *package.glob(".dylibs/librdkafka*")]
    library = ctypes.CDLL(str(libraries[0]))
    for name in ("rd_kafka_new", "rd_kafka_mock_cluster_new"):
        getattr(library, name).restype = ctypes.c_void_p
    library.rd_kafka_mock_cluster_bootstraps.restype = ctypes.c_char_p
    library.rd_kafka_mock_push_request_errors_array.argtypes = (
        ctypes.c_void_p, ctypes.c_int16, ctypes.c_size_t, ctypes.POINTER(ctypes.c_int),
    )  # fmt: skip
    return library
