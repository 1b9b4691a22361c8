"""The clients with which commands use Kafka and the schema registry, for the simulated ones."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace

from confluent_kafka import OFFSET_INVALID, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec
from faust.types import TP

from fluvial.base.formats.avro.schema import RegistryUnavailableError, UnknownSchemaError
from fluvial.base.transport.commit_notes import append_notes
from fluvial.base.transport.fetch import FetchedBatch
from fluvial.base.transport.group_members import GroupDescription
from fluvial.base.transport.groups import add_revision
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.base.transport.reading import OffsetGoneError
from fluvial.base.transport.registry import COMPATIBILITY
from fluvial.errors import SchemaError, TransportError
from fluvial.testing.app import FetchConditions
from fluvial.testing.kafka import Group, PartitionLog, SimulatedKafka
from support.simulated import blocking

# Kafka's delete.retention.ms: running workers read a tombstone before it goes, at the latest in their next sweep.
TOMBSTONE_MS = 60_000


class Brokers:
    """What all clients share: the logs, the consumer groups, and the topics that exist."""

    def __init__(self, kafka: SimulatedKafka, group: Callable[[str], Group], group_names: tuple[str, ...]) -> None:
        self.kafka = kafka
        self.group = group
        self.topic_ids: dict[str, str] = {}
        self.configs: dict[str, dict[str, str]] = {}
        self.group_names = group_names
        self.memberless_groups: set[str] = set()
        self.producer_epochs = Counter[str]()
        self._numbers = itertools.count(1)

    def create(self, topic: str, partitions: int, config: dict[str, str]) -> None:
        self.kafka.create(topic, partitions)
        self.topic_ids[topic] = f"id-{next(self._numbers)}"
        self.configs[topic] = config
        for name in self.group_names:
            self.group(name).partitions[topic] = partitions

    def delete(self, topic: str) -> None:
        """Requests in transit still find logs, but their records are gone when the topic is created again."""
        del self.topic_ids[topic]
        for group in map(self.group, (*self.group_names, *self.memberless_groups)):
            group.committed = {tp: offset for tp, offset in group.committed.items() if tp.topic != topic}

    def log(self, topic: str, partition: int) -> PartitionLog:
        return self.kafka.topics[topic][partition]

    def expire(self, topic: str, partition: int, end: int, trimmed_topics=()) -> list[PlainRecord]:
        """Do what the topic's settings ask for once the records before an offset are old. Return the removed ones.

        In ``trimmed_topics``, it also does what workers or an operator would do.
        """
        log = self.log(topic, partition)
        config = self.configs[topic]
        policy = config.get("cleanup.policy", "delete")
        old_records = [record for record in log.records if record.offset < end]
        if topic in trimmed_topics or ("delete" in policy and config.get("retention.ms") != "-1"):
            log.start = max(log.start, end)
            removed = old_records
        elif "compact" in policy:
            newest = {record.key: record for record in old_records}
            expired_ms = self.kafka.now_ms - TOMBSTONE_MS
            removed = [
                record
                for record in old_records
                if record is not newest[record.key] or (record.value is None and record.timestamp < expired_ms)
            ]
        else:
            removed = []
        removed_offsets = {record.offset for record in removed}
        log.records = [record for record in log.records if record.offset not in removed_offsets]
        return removed

    def draw_delay(self) -> float:
        """Return the seconds until a request is answered."""
        return max(self.kafka.stalled_until - self.kafka.loop.time(), 0.0) + self.kafka.latency() / 4

    def wait_for_answer(self) -> None:
        blocking.sleep(self.draw_delay())


def describe_group(brokers: Brokers, kafka, name, timeout_seconds):
    """Replaces `request_description`."""
    brokers.wait_for_answer()
    group = brokers.group(name)
    return GroupDescription(
        "stable" if group.rebalancing_since is None else "preparing_rebalancing",
        {member_id: member_id for member_id in group.members},
        {member_id: set(member.assigned) for member_id, member in group.members.items()},
    )


def list_group_protocols(brokers: Brokers, *_) -> dict[str, str]:
    """Replaces `request_protocols`."""
    brokers.wait_for_answer()
    return dict.fromkeys(sorted({*brokers.group_names, *brokers.memberless_groups}), "consumer")


def delete_topics(brokers: Brokers, kafka, controller, topic_ids, timeout_seconds) -> bool:
    """Replaces `request_deletion`."""
    brokers.wait_for_answer()
    for topic in [topic for topic, topic_id in brokers.topic_ids.items() if topic_id in topic_ids]:
        brokers.delete(topic)
    return True


class SimulatedAdmin:
    """Replaces confluent-kafka's `AdminClient`."""

    def __init__(self, brokers: Brokers, config) -> None:
        self._brokers = brokers

    def list_topics(self, topic=None, timeout=None):
        self._brokers.wait_for_answer()
        names = [name for name in self._brokers.topic_ids if topic in (None, name)]
        topics = {name: self._describe(name) for name in names}
        return SimpleNamespace(
            topics=topics, brokers={1: SimpleNamespace(host="broker", port=1)}, controller_id=1, cluster_id="simulated"
        )

    def describe_topics(self, topics, **options):
        return self._answer_each(topics.topic_names, self._describe)

    def create_topics(self, topics, validate_only=False, **options):
        by_name = {topic.topic: topic for topic in topics}
        if validate_only:
            return dict.fromkeys(by_name, SimpleNamespace(result=lambda: None))
        return self._answer_each(
            by_name, lambda name: self._brokers.create(name, by_name[name].num_partitions, by_name[name].config)
        )

    def delete_topics(self, topics, **options):
        return self._answer_each(topics, self._brokers.delete)

    def delete_consumer_groups(self, names, **options):
        for name in self._brokers.memberless_groups.intersection(names):
            self._brokers.group(name).committed.clear()
            self._brokers.memberless_groups.remove(name)
        return dict.fromkeys(names, SimpleNamespace(result=lambda: None))

    def describe_acls(self, acl_filter, **options):
        answer = Future()
        answer.set_exception(KafkaException(KafkaError(KafkaError.SECURITY_DISABLED)))
        return answer

    def describe_configs(self, resources, **options):
        def describe(resource):
            return {name: SimpleNamespace(value=value) for name, value in self._brokers.configs[resource.name].items()}

        return self._answer_each(resources, describe)

    def incremental_alter_configs(self, resources, **options):
        def alter(resource):
            self._brokers.configs[resource.name] |= {entry.name: entry.value for entry in resource.incremental_configs}

        return self._answer_each(resources, alter)

    def list_consumer_groups(self, **options):
        names = sorted({*self._brokers.group_names, *self._brokers.memberless_groups})
        groups = [SimpleNamespace(group_id=name, state=SimpleNamespace(name="STABLE")) for name in names]
        return self._answer_each([None], lambda _: SimpleNamespace(valid=groups, errors=[]))[None]

    def list_offsets(self, specs, **options):
        return self._answer_each(specs, lambda place: self._find_offset(place, specs[place]))

    def _find_offset(self, place, spec):
        self._describe(place.topic)
        log = self._brokers.log(place.topic, place.partition)
        none = SimpleNamespace(offset=-1, timestamp=-1)
        if spec is OffsetSpec.earliest():
            return SimpleNamespace(offset=log.start, timestamp=-1)
        if spec is OffsetSpec.latest():
            return SimpleNamespace(offset=log.end, timestamp=-1)
        if spec is OffsetSpec.max_timestamp():
            return max(log.records, key=lambda record: record.timestamp, default=none)
        return next((record for record in log.records if record.timestamp >= spec.timestamp), none)

    def _describe(self, topic):
        if topic not in self._brokers.topic_ids:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
        partitions = dict.fromkeys(range(len(self._brokers.kafka.topics[topic])), SimpleNamespace(replicas=[1]))
        return SimpleNamespace(topic_id=self._brokers.topic_ids[topic], partitions=partitions, error=None)

    def _answer_each(self, subjects, answer):
        self._brokers.wait_for_answer()
        futures = {subject: Future() for subject in subjects}
        for subject, future in futures.items():
            try:
                future.set_result(answer(subject))
            except KafkaException as error:
                future.set_exception(error)
        return futures


class SimulatedConsumer:
    """Replaces confluent-kafka's `Consumer`, outside of a group. It reads what the partitions have when they are assigned."""

    def __init__(self, brokers: Brokers, config) -> None:
        self._brokers = brokers
        self._group = config["group.id"]
        self._messages = iter(())
        self.list_topics = SimulatedAdmin(brokers, config).list_topics

    def assign(self, places):
        self._brokers.wait_for_answer()
        messages = []
        for place in places:
            log = self._brokers.log(place.topic, place.partition)
            messages += [_Message(place, record) for record in log.read_from(place.offset)]
            end = PlainRecord(log.end, 0, None, None)
            messages.append(_Message(place, end, KafkaError(KafkaError._PARTITION_EOF)))
        self._messages = iter(messages)

    def consume(self, count, timeout):
        return list(itertools.islice(self._messages, count))

    def committed(self, places, timeout):
        self._brokers.wait_for_answer()
        offsets = self._brokers.group(self._group).committed
        partitions = [TP(place.topic, place.partition) for place in places]
        revisions = self._brokers.group(self._group).revisions
        notes = self._brokers.group(self._group).notes
        descriptions = self._brokers.group(self._group).descriptions or {}
        metadata = {
            tp: add_revision(append_notes(descriptions.get(tp, ""), notes.get(tp, "")), revisions.get(tp, 0)).rstrip(
                "\0"
            )
            for tp in partitions
        }
        return [TopicPartition(*tp, offsets.get(tp, OFFSET_INVALID), metadata[tp]) for tp in partitions]

    def commit(self, offsets, asynchronous):
        self._brokers.wait_for_answer()
        group = self._brokers.group(self._group)
        for commit in offsets:
            group.committed[TP(commit.topic, commit.partition)] = commit.offset
            group.revisions[TP(commit.topic, commit.partition)] = int(commit.metadata.strip("r;"))
        self._brokers.memberless_groups.add(self._group)
        return offsets

    def unassign(self):
        self._messages = iter(())

    close = unassign


class _Message:
    def __init__(self, place: TopicPartition, record: PlainRecord, error: KafkaError | None = None) -> None:
        self._place = place
        self._record = record
        self._error = error

    def error(self):
        return self._error

    def topic(self):
        return self._place.topic

    def partition(self):
        return self._place.partition

    def offset(self):
        return self._record.offset

    def timestamp(self):
        return 0, self._record.timestamp

    def key(self):
        return self._record.key

    def value(self):
        return self._record.value

    def headers(self):
        return self._record.headers


class SimulatedProducer:
    """Replaces confluent-kafka's `Producer`. A record may be lost, or be stored without an acknowledgement.

    The records of a transaction only reach the log with its commit.
    """

    def __init__(self, brokers: Brokers, config) -> None:
        self._brokers = brokers
        self._queue = []
        self._transactional_id = config.get("transactional.id")
        self._epoch = 0

    def list_topics(self, topic, timeout):
        pass

    def init_transactions(self, timeout):
        self._brokers.wait_for_answer()
        self._brokers.producer_epochs[self._transactional_id] += 1
        self._epoch = self._brokers.producer_epochs[self._transactional_id]

    def begin_transaction(self):
        pass

    def commit_transaction(self, timeout):
        kafka = self._brokers.kafka
        self._brokers.wait_for_answer()
        if self._epoch != self._brokers.producer_epochs[self._transactional_id]:
            raise KafkaException(KafkaError(KafkaError._FENCED))
        is_lost = kafka.rng.random() < kafka.conditions.delivery_lost
        for topic, partition, record, _ in () if is_lost else self._queue:
            kafka.append(topic, partition, [record])
            self._brokers.log(topic, partition).end += 1  # the marker
        self._brokers.wait_for_answer()
        if is_lost or kafka.rng.random() < kafka.conditions.delivery_unanswered:
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT))

    def produce(self, topic, value, key, *, partition, on_delivery):
        if partition < 0:
            partition = self._brokers.kafka.partition_of(topic, key)
        self._queue.append((topic, partition, PlainRecord(-1, 0, key, value), on_delivery))

    def flush(self, timeout):
        kafka = self._brokers.kafka
        self._brokers.wait_for_answer()
        while self._queue:
            topic, partition, record, on_delivery = self._queue.pop(0)
            is_lost = kafka.rng.random() < kafka.conditions.delivery_lost
            if not is_lost:
                kafka.append(topic, partition, [record])
            has_failed = is_lost or kafka.rng.random() < kafka.conditions.delivery_unanswered
            message = _Message(None, record._replace(offset=self._brokers.log(topic, partition).end - 1))
            on_delivery(KafkaError(KafkaError._MSG_TIMED_OUT) if has_failed else None, message)
        self._brokers.wait_for_answer()
        return 0


class SimulatedLogReader:
    """Replaces `LogReader`. Requests fail as often as deliveries."""

    def __init__(self, brokers: Brokers, fetching: FetchConditions, settings, topics, **options) -> None:
        self._brokers = brokers
        self._fetching = fetching
        self._selected = ()
        self._positions = {}

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        self._positions = {}

    async def bounds(self, places):
        await self._request()
        return {tuple(place): self._brokers.kafka.bounds(*place) for place in places}

    def start(self, positions):
        self._positions = dict(positions)

    def stop(self, place):
        self._positions.pop(place, None)

    def select(self, places):
        self._selected = places

    async def fetch(self, seconds, places=()):
        places = places or self._selected
        await self._request()
        readable = sorted(place for place in self._positions if not places or place in places)
        batches = [self._fetch(*place) for place in readable if self._positions[place] < self._brokers.log(*place).end]
        if not batches:
            await asyncio.sleep(min(seconds, 1.0))
        return batches

    def _fetch(self, topic, partition):
        first = self._positions[topic, partition]
        if first < self._brokers.log(topic, partition).start:
            raise OffsetGoneError((topic, partition), first)
        records, end = self._brokers.kafka.fetch(topic, partition, first, 4 * self._fetching.max_records)
        self._positions[topic, partition] = end
        read_columns = partial(columns_of, topic, partition, records, end)
        log_end = self._brokers.log(topic, partition).end
        return FetchedBatch(topic, partition, first, end, len(records), read_columns, log_end=log_end)

    async def _request(self):
        kafka = self._brokers.kafka
        await asyncio.sleep(self._brokers.draw_delay())
        if kafka.rng.random() < kafka.conditions.delivery_lost:
            raise TransportError("Kafka does not answer", hint="this is a simulated fault")


class SimulatedRegistry:
    """Replaces `Registry`. It accepts every schema."""

    def __init__(self) -> None:
        self._versions = []

    def __enter__(self):
        return self

    def __exit__(self, *error):
        pass

    def clear(self):
        self._versions = []

    def subjects(self):
        return sorted({subject for subject, _ in self._versions})

    def by_id(self, schema_id):
        if not self._versions:
            raise RegistryUnavailableError("the registry has no subjects")
        if schema_id > len(self._versions):
            raise UnknownSchemaError(f"unknown schema id {schema_id}")
        return self._versions[schema_id - 1][1]

    def registered_id(self, subject, schema):
        return self._versions.index((subject, schema)) + 1 if (subject, schema) in self._versions else None

    def schema_id(self, subject, schema):
        if (schema_id := self.registered_id(subject, schema)) is None:
            raise SchemaError(f"the schema of {subject} is not registered", hint="run `fluvial apply`")
        return schema_id

    def register(self, subject, schema):
        if self.registered_id(subject, schema) is None:
            self._versions.append((subject, dict(schema)))
        return self.schema_id(subject, schema)

    def compare_with_latest(self, subject, schema):
        return next(((latest, True) for _, latest in self.read_versions(subject)), None)

    def read_versions(self, subject):
        schemas = [schema for name, schema in self._versions if name == subject]
        return reversed(list(enumerate(schemas, 1)))

    def has_subject(self, subject):
        return any(self.read_versions(subject))

    def list_schema_ids(self, topic):
        return tuple(number for number, (subject, _) in enumerate(self._versions, 1) if subject == f"{topic}-value")

    def begin_import(self, subject):
        return False

    def compatibility(self, subject):
        return COMPATIBILITY

    def set_compatibility(self, subject, level=COMPATIBILITY):
        pass
