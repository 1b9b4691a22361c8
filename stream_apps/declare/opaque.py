"""What shared code knows of the declarations of pipelines. The engine's classes of the same names extend these."""

from typing import TYPE_CHECKING


class Pipeline:
    """The base of `fluvial.Pipeline`."""

    __slots__ = ()

    if TYPE_CHECKING:

        @property
        def name(self) -> str:
            """The name of its table."""

        @property
        def result_topic(self) -> str:
            """The topic of its rows."""


class AlertRule:
    """The base of `fluvial.AlertRule`."""

    __slots__ = ()


class Lookup:
    """The base of `fluvial.Lookup`."""

    __slots__ = ()

    name: str
