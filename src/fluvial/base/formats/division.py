"""Names the task topics and the shuffle topic of each division, and defines the schema of packs.

Division 0 has no task topics, because each partition of a table's own topic is a task there.
"""

import re
import zlib
from dataclasses import dataclass
from typing import Any

# The "slot" of a routed record is the offset of its pack, followed by this many bits for its index in the pack.
SLOT_BITS = 12
MAX_PACK_RECORDS = 1 << SLOT_BITS
# The group of a router has this between the workers' group and the task topic.
ROUTER_INFIX = ".router."
# A task topic has this between the table's topic and the number of its division, so one prefixed ACL covers all divisions.
TASK_INFIX = ".fluvial-tasks."
_TASK_SUFFIX = re.compile(re.escape(TASK_INFIX) + r"[1-9]\d*$")
MAX_PACK_BYTES = 8 << 20
# With more tasks, a single worker is seconds behind: a refresh has a fixed cost for each view and task.
MAX_TASKS_PER_WORKER = 4
# The Avro schema of a pack.
PACK_SCHEMA: dict[str, Any] = {
    "type": "record",
    "name": "Pack",
    "namespace": "fluvial",
    "fields": [
        {"name": "generation", "type": "long", "doc": "A table ignores the packs of other generations of routers."},
        {"name": "origin_id", "type": "string", "doc": "Kafka's id of the table's topic, or empty."},
        {"name": "unrouted", "type": "long", "doc": "How many offsets the router was behind."},
        {"name": "first_offsets", "type": "bytes", "doc": "Where it begins in each partition; little-endian int64."},
        {"name": "next_offsets", "type": "bytes", "doc": "Where it ends in each partition."},
        {"name": "entries", "type": "bytes", "doc": "The origin, time and lengths of each record."},
        {"name": "contents", "type": "bytes", "doc": "The key, value and headers of each record."},
    ],
}


def choose_default_tasks(partitions: int, present_tasks: int = 1) -> int:
    """Return the number of tasks for tables with this many partitions, if ``worker.parallelism`` is not set.

    It is one task for each partition if a single worker can keep up with that many, and otherwise stays as it is.
    """
    return partitions if partitions <= MAX_TASKS_PER_WORKER else present_tasks


def read_division_number(topic: str) -> int:
    """Return the number in the name of a task topic; 0 for any other."""
    return int(topic.split(".")[-1]) if is_task_topic(topic) else 0


def is_task_topic(topic: str) -> bool:
    """Return whether a topic is a task topic, in any routed division."""
    return _TASK_SUFFIX.search(topic) is not None


@dataclass(frozen=True, slots=True)
class Division:
    """One division of the keys. Each resize makes a new one, with topics of its own. The fields are in the deployment record.

    Attributes:
        number: grows with each resize. In division 0, the tasks are the partitions of the topics to which producers write.
        tasks: the number of tasks, and so of partitions in each of its topics; 0 in division 0.
        version_base: is added to offsets to give the versions of rows. It exceeds all versions of earlier divisions.
    """

    number: int = 0
    tasks: int = 0
    version_base: int = 0

    @property
    def is_routed(self) -> bool:
        """Whether routers copy the records of tables into task topics."""
        return self.number > 0

    @property
    def slot_bits(self) -> int:
        """By how much an offset is shifted to give its first slot. In division 0, slots are offsets."""
        return SLOT_BITS if self.is_routed else 0

    def choose_router_task(self, task_topic: str) -> int:
        """Return the task whose worker runs the router. It must not depend on the other tables that a worker declares."""
        return zlib.crc32(task_topic.encode()) % self.tasks

    def name_task_topic(self, table_topic: str) -> str:
        """Return the topic in whose partitions a table is stored."""
        return f"{table_topic}{TASK_INFIX}{self.number}" if self.is_routed else table_topic

    def name_shuffle_topic(self, first_name: str) -> str:
        """Return the name of a shuffle topic in this division, given its name in division 0."""
        stem, _, suffix = first_name.rpartition(".")
        return f"{stem}.{self.number}.{suffix}" if self.is_routed else first_name


def remove_division_number(topic: str) -> str:
    """Return the name that a task or shuffle topic has in division 0. Dead letters use it, so that they outlive a resize."""
    return re.sub(r"(fluvial\.[\w-]+)\.\d+(\.shuffle)$", r"\1\2", _TASK_SUFFIX.sub("", topic))
