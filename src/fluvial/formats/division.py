"""How the keys of tables and views are divided among tasks."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Division:
    """One division of the keys. Each resize makes a new one, with topics of its own. The fields are in the deployment record.

    Attributes:
        number: grows with each resize. In division 0, the tasks are the partitions of the topics to which producers write.
        tasks: the partitions of each of its topics; 0 in division 0.
        version_base: is added to offsets to give the versions of rows. It exceeds all versions of earlier divisions.
    """

    number: int = 0
    tasks: int = 0
    version_base: int = 0

    @property
    def is_routed(self) -> bool:
        """Whether routers copy the records of tables into task topics."""
        return self.number > 0

    def name_task_topic(self, table_topic: str) -> str:
        """Return the topic in whose partitions a table is stored."""
        return f"{table_topic}.{self.number}.tasks" if self.is_routed else table_topic

    def name_shuffle_topic(self, first_name: str) -> str:
        """Return its name for a shuffle topic of division 0."""
        stem, _, suffix = first_name.rpartition(".")
        return f"{stem}.{self.number}.{suffix}" if self.is_routed else first_name
