"""Steps: what a worker runs on each partition of a topic. A step is data, and names the operator that executes it.

The subclasses are `TableStep`, which stores the rows of a table, and `ViewStep`, which runs the nodes of a view.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True)
class Step(ABC):
    """One unit of work with a state of its own.

    Attributes:
        operator: the class that executes it, as ``module:Class`` below `fluvial.stream_apps`. It is a name, so that
            planning does not load the runtime.
        can_be_isolated: whether a worker may pause it, or run it apart from the other steps.
    """

    operator: ClassVar[str]
    can_be_isolated: ClassVar[bool] = False

    @property
    @abstractmethod
    def name(self) -> str:
        """The name of its state in checkpoints. It is unique within the topic, and must not change between releases."""

    @property
    def source(self) -> str | None:
        """The name of an earlier step on the same topic that supplies its input, such as the table of a view.

        While the two steps are at different offsets, this step repeats the work of the source on a copy.
        """
        return None

    @property
    def upstream_names(self) -> tuple[str, ...]:
        """The names of the steps whose results this step reads. It computes those itself that are at another offset."""
        return ()

    @property
    def lag_ms(self) -> int:
        """How long its output may wait by its declaration."""
        return 0

    def choose_operator(self) -> str:
        """Return the name of the class to run: ``operator``, or a class that continues the state of a released plan."""
        return self.operator

    @property
    def output_topics(self) -> tuple[str, ...]:
        """The topics to which it publishes, apart from those for dead letters and alerts.

        Naming one here does not create it: it must be among the `Catalog.topics`.
        """
        return ()

    @property
    def can_skip_records(self) -> bool:
        """Whether the step may go on after records were lost. Its results are then those of the remaining records."""
        return True

    @abstractmethod
    def describe(self) -> dict[str, str]:
        """Return a text for each part of its declaration. Checkpoints store these, so that a plan can name what has changed."""
