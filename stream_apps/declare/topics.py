"""`Topic`: the declaration in Python of a Kafka topic with Avro events; and the built-in topics of sensor readings and posts."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from fluvial.base.formats.durations import Duration, convert_durations
from fluvial.base.formats.parsing.arguments import CheckedArguments, invalid_argument, require_type
from fluvial.errors import PipelineError
from fluvial.stream_apps.declare.external import External

DEAD_LETTER_SUFFIX = ".dead-letter"
# A topic's name with this suffix stands for its external source, in dead letters and in the names of topics.
SOURCE_SUFFIX = ".source"

# Kafka's rule, with room for the longest suffix.
_NAME = re.compile(r"[A-Za-z0-9._-]{1,237}")

Names = str | Sequence[str]


def field_names(names: Names, what: str) -> tuple[str, ...]:
    """Return one name or several as a tuple.

    Raises:
        PipelineError: they are no names, or one is repeated. ``what`` says where.
    """
    if isinstance(names, str):
        return (names,)
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise PipelineError(
            f"{what} is {names!r}", hint='give one name or a tuple of names, such as ("site", "metric")'
        )
    if len(set(names)) < len(names):
        raise PipelineError(f"{what} has a name twice: {', '.join(names)}", hint="remove one")
    return tuple(names)


@dataclass(frozen=True, slots=True)
class Topic(metaclass=CheckedArguments):
    """A Kafka topic of Avro events. It is stored as a table of events, whose name has ``_`` for dots and hyphens.

    Attributes:
        name: its name, without ``kafka.topic_prefix``.
        event: the full name of its Avro record.
        key: the field that producers use as the record key. None: events may be in any partition.
        event_time: the field with the time of an event.
        identity: the fields that identify an event, together with ``key`` and, if ``identity_has_time``, its time. Repeated
            events count once. The last item may be a tuple of fields, of which the first that is not null counts.
        identity_has_time: whether the time belongs to the identity.
        source: a topic of another system, whose records are copied into this one.
        retention: its events expire so long after their time, as with the option of a table. By default they stay.
    """

    name: str
    event: str
    key: str | None
    event_time: str = "event_time"
    identity: tuple[str | tuple[str, ...], ...] = ()
    identity_has_time: bool = True
    source: External | None = None
    retention: int = 0

    if TYPE_CHECKING:

        def __init__(
            self,
            name: str,
            event: str,
            key: str | None,
            event_time: str = "event_time",
            identity: str | Sequence[Names] = (),
            identity_has_time: bool = True,
            source: External | None = None,
            retention: Duration = 0,
        ) -> None: ...

    def __post_init__(self) -> None:
        """Check the declaration.

        Raises:
            PipelineError: it is invalid.
        """
        if not isinstance(self.name, str) or not _NAME.fullmatch(self.name):
            raise PipelineError(
                f"{self.name!r} is not a topic name", hint="use letters, digits, dots, hyphens and underscores"
            )
        if not isinstance(self.event, str) or not self.event:
            raise PipelineError(
                f"topic {self.name}: event is {self.event!r}", hint='give the full Avro name, such as "shop.Order"'
            )
        if not isinstance(self.source, External | None):
            raise PipelineError(
                f"topic {self.name}: source is {self.source!r}", hint='use source=External("orders", format="json")'
            )
        convert_durations(self, "retention")
        if self.retention < 0:
            raise invalid_argument(self, "retention", "give a positive duration, or 0 to keep all events")
        require_type(self, ("event_time",), str, "give the name of one field")
        require_type(self, ("identity_has_time",), int, "use True or False")
        key = () if self.key is None else field_names(self.key, f"topic {self.name}: key")
        if len(key) > 1:
            raise PipelineError(
                f"topic {self.name}: the record key is one field, not {', '.join(key)}",
                hint="name the field that producers use as the key, or None if they use none of them",
            )
        object.__setattr__(self, "key", key[0] if key else None)
        what = f"topic {self.name}: identity"
        parts: Sequence[Any] = (
            self.identity if isinstance(self.identity, list | tuple) else field_names(self.identity, what)
        )
        if parts:
            last = parts[-1] if isinstance(parts[-1], str) else field_names(parts[-1], what)
            parts = (*field_names(parts[:-1], what), last)
        object.__setattr__(self, "identity", tuple(parts))

    @property
    def identity_scope(self) -> tuple[str, ...]:
        """The fields that are equal in repeated events, besides one of `identity_choices`."""
        names = [name for name in (self.key, *self.identity[:-1]) if isinstance(name, str)]
        return tuple(dict.fromkeys(names))

    @property
    def identity_choices(self) -> tuple[str, ...]:
        """The fields of which the first that is not null completes the identity."""
        last = self.identity[-1] if self.identity else ()
        return (last,) if isinstance(last, str) else last


# A device may give all measures of one message the same sequence number.
READINGS = Topic(
    "iot.readings", "fluvial.iot.SensorReading", key="sensor_id", identity=("metric", ("sequence", "value"))
)
POSTS = Topic("social.posts", "fluvial.social.SocialPost", key="author_id", identity="post_id", identity_has_time=False)
DELETIONS = Topic("social.deletions", "fluvial.social.PostDeletion", key="author_id")
# Any declaration can read these by their names, also without the shipped applications.
SHIPPED_TOPICS = (READINGS, POSTS, DELETIONS)


def inherit_identity(topic: Topic) -> Topic:
    """Give a built-in topic that is declared again its identity, without which the shipped views would count duplicates."""
    for shipped in SHIPPED_TOPICS:
        if (topic.name, topic.event, topic.identity) == (shipped.name, shipped.event, ()):
            return replace(topic, identity=shipped.identity, identity_has_time=shipped.identity_has_time)
    return topic
