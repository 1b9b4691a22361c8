"""Plans what `fluvial apply` does with the copy of an external topic whose declaration has changed.

The copy is either kept, so that the change only applies to further records, or replaced by a new copy. This module finds the
reasons and the losses of each choice, and plans the skipping of gaps in the source.

The "position" is a control record with the offsets that copiers have reached, and the history of the declarations they have used.
"""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING
from uuid import UUID

from fluvial.base.formats.avro.decode_kernel import FRAME
from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.formats.avro.header_ids import schema_id_of
from fluvial.base.formats.parsing.timestamps import iso_from_ms
from fluvial.base.transport.admin import KafkaAdmin, KafkaRequestError
from fluvial.base.transport.erased import read_erased
from fluvial.deployment.changes import ChangeError, HarmlessLoss
from fluvial.deployment.changes.compare import describe_changes
from fluvial.deployment.provision.key_fingerprints import require_pseudonym_keys
from fluvial.operations.apply.changes import CopyChange, NewCopy
from fluvial.operations.apply.planning.copy_surveys import (
    SECOND_MS,
    CopyReader,
    CopySurvey,
    SourceSurvey,
    read_records,
    stretches_of,
    survey_source,
)
from fluvial.operations.apply.sources import PlanSources
from fluvial.producers.convert.privacy import NO_PRIVACY_RULES, PrivacyRules, dry_run_keys, topic_privacy_rules
from fluvial.producers.event_topics import event_fields
from fluvial.producers.external.erased_ids import ErasedIdFilter, read_erased_ids
from fluvial.producers.external.history import CopyDeclaration
from fluvial.producers.external.positions import CopyPosition
from fluvial.producers.external.progress import offsets_between
from fluvial.producers.external.sampling import read_cleanup_policy
from fluvial.producers.external.start_time import find_start_offsets
from fluvial.stream_apps.declare.topics import Topic
from fluvial.stream_apps.log.bounds import Log, read_logs
from fluvial.stream_apps.plan.copy_names import letter_topic

if TYPE_CHECKING:
    from fluvial.producers.external.conversion import Converter

# With other values of these options, a record that gave no event before can give one.
_SELECTING_OPTIONS = ("topic", "format", "where", "explode", "values", "texts", "ignore", "start")
INTERRUPTED = "its last new copy was interrupted"
_KEEP_HINT = "--keep-copies applies the change only to records that are not copied yet"


class CopyPlanner:
    """Plans the change of one copy. Blocking; it raises a `FluvialError` if a server does not answer."""

    def __init__(self, sources: PlanSources, topic: Topic, position: CopyPosition) -> None:
        """``position`` must have been read after the logs, so that it covers all their events."""
        assert topic.source is not None
        self._sources = sources
        self._settings = sources.settings
        self._topic = topic
        self._external = topic.source
        self._position = position
        self._declared = CopyDeclaration.of(topic, sources.catalog.schema_of(topic.name))
        log = sources.deployed.log(topic.name)
        self._has_copy = bool(log.end_offsets) and log.topic_id == position.topic_id
        self._copy = log if self._has_copy else Log()
        self._history = position.history
        if self._history.is_assumed:
            self._history = self._history.including(self._guess_first_declaration())

    def find_reasons(self) -> list[str]:
        """Return why the copy does not follow from the declaration; nothing if it does."""
        described = self._declared.describe()
        differing = self._history.differing_from(self._declared)
        reasons = [reason for deployed in differing for reason in describe_changes(deployed.describe(), described)]
        reasons += [INTERRUPTED] if self._history.is_being_replaced else []
        return list(dict.fromkeys(reasons))

    @cached_property
    def changes_only_defaults(self) -> bool:
        """Whether a SQL table only gets other defaults, which must not reach the events that are copied already."""
        differing = self._history.differing_from(self._declared)
        if not differing or not self._has_copy or self._history.is_being_replaced:
            return False
        if not all(deployed.differs_only_in_defaults(self._declared) for deployed in differing):
            return False
        schema = self._sources.catalog.schema_of(self._topic.name)
        comparison = self._sources.registry.compare_with_latest(f"{self._topic.name}-value", schema)
        return comparison is not None and comparison[1]  # events that are older than a column may need its default

    def plan_kept_copy(self) -> CopyChange:
        """Return the change that leaves the present events as they are.

        Raises:
            ChangeError: that is not possible.
        """
        problem = "its replacement has begun" if self._history.is_being_replaced else ""
        if any(deployed.key != self._declared.key for deployed in self._history.declarations):
            problem = "its events are partitioned by another record key"
        if problem:
            raise ChangeError(f"cannot keep the copy {self._topic.name}: {problem}", hint="leave out --keep-copies")
        self._new_converter(self._declared)  # fails if the declaration cannot work
        effect = f"keep its events, and copy further records of {self._external.topic} by the new declaration"
        loss = "the change for all events that are copied already: in them and in their rows, a new field is null or its default"
        return CopyChange(self._topic, (effect,), () if self.changes_only_defaults else (HarmlessLoss(loss),))

    def skip_gaps(self, change: CopyChange) -> CopyChange:
        """Add that copiers go on without the records which the source has deleted before they were copied."""
        source = self._external.topic
        try:
            log = read_logs(self._settings, [source]).get(source, Log())
        except KafkaRequestError as error:
            if not error.is_denied:  # only copiers need a permission for the source
                raise
            return change
        first_offsets = dict(enumerate(log.first_offsets))
        count = offsets_between(self._position.offsets, first_offsets) if self._has_copy and self._is_same(log) else 0
        if not count:
            return change
        return replace(
            change,
            reasons=(*change.reasons, f"Kafka has deleted records of {source} before they were copied"),
            effects=(*change.effects, "let the copiers continue after them"),
            losses=(*change.losses, f"up to {count:,} records of {source}"),
            needs=("`fluvial apply --incomplete`, which goes on without the deleted records",),
            first_offsets=first_offsets,
        )

    def forget_gaps(self, change: CopyChange) -> CopyChange:
        """Add that the records which copiers have skipped were sent again. Nothing can check that."""
        if not self._position.skipped:
            return change
        loss = f"the warning that it lacks up to {self._position.skipped:,} records. Only accept this if they were sent again"
        return replace(
            change,
            reasons=(*change.reasons, "--rebuild names its table"),
            losses=(*change.losses, HarmlessLoss(loss)),
            forgets_gaps=True,
        )

    def plan_new_copy(self) -> CopyChange:
        """Return the change that replaces the copy. It reads the copy and its source.

        Raises:
            ChangeError: the source or the pseudonym keys are missing, or erased events would come back.
        """
        source = self._read_source_log()
        stretches = stretches_of(source)
        if self._is_same(source):
            stretches = {
                p: (first, min(end, self._position.offsets.get(p, 0))) for p, (first, end) in stretches.items()
            }
        new = self._new_converter(self._declared, self._privacy_rules())
        deployed = [self._new_converter(declaration) for declaration in self._history.declarations]
        in_source = asyncio.run(survey_source(self._settings.kafka, stretches, deployed, new))
        in_copy = self._survey_copy()
        is_whole = self._has_all_records(source)
        missing = in_copy.counts - in_source.counts
        if is_whole and in_copy.counts.total() <= in_source.counts.total():
            missing.clear()  # the same events at other times, as after an unrecorded change of the time zone
        limits = [(max(missing) + 1) * SECOND_MS - 1 + in_source.shift_ms] if missing else []
        limits += self._limits_of_unseen_events(source, in_source) if not is_whole else ()
        new_copy = NewCopy(source, max(limits, default=None))
        records = sum(source.end_offsets) - sum(source.first_offsets)
        effect = f"delete the topic and its dead letters, and copy {records:,} records of {self._external.topic} again"
        return CopyChange(self._topic, (effect,), tuple(self._losses(new_copy, missing.total(), in_source)), new_copy)

    # --- the copy

    def _guess_first_declaration(self) -> CopyDeclaration:
        """Return the earliest known declaration, with what the position and the oldest event show of the first one."""
        known = (*self._history.declarations, self._declared)[0]
        registry = self._sources.registry
        # Copiers that recorded no history lacked this option.
        options = {name: value for name, value in known.options.items() if name != "logical_types"}
        if not self._history.declarations:
            options["topic"] = self._position.source
        # By id, because a registry may return a schema in another form.
        schema_id = asyncio.run(self._read_oldest_schema_id())
        if schema_id is None or schema_id == registry.registered_id(
            f"{self._topic.name}-value", self._sources.catalog.schema_of(self._topic.name)
        ):
            return replace(known, options=options)
        schema = registry.by_id(schema_id)
        kinds = {field.name: field.kind for field in event_fields(schema)}
        times = [known.event_time] if known.event_time in kinds else [name for name in kinds if kinds[name] == "time"]
        if not times:
            return replace(known, options=options)
        return CopyDeclaration(options, known.key if known.key in kinds else None, times[0], schema)

    async def _read_oldest_schema_id(self) -> int | UUID | None:
        async with aclosing(read_records(self._settings.kafka, self._topic.name, stretches_of(self._copy))) as batches:
            async for records in batches:
                for value in filter(None, records.value.tolist()):
                    if (schema_id := schema_id_of(value[:FRAME])) is not None:
                        return schema_id
        return None

    def _survey_copy(self) -> CopySurvey:
        kafka = self._settings.kafka
        name = self._topic.name
        letters = letter_topic(name)
        reader = CopyReader(
            self._settings,
            name,
            [Decoder(dict(deployed.schema), self._sources.registry) for deployed in self._history.declarations],
            [deployed.event_time for deployed in self._history.declarations],
            read_erased(kafka, [name, letters]),
            ErasedIdFilter(read_erased_ids(kafka, self._topic)),
        )
        survey = asyncio.run(reader.survey(self._copy, read_logs(self._settings, [letters]).get(letters, Log())))
        if survey.erased_without_id:
            raise ChangeError(
                f"a new copy of {name} would bring back {survey.erased_without_id:,} erased records, whose ids are not recorded",
                hint=f"repeat `fluvial erase` for these ids with the deployed declarations; or {_KEEP_HINT}",
            )
        return survey

    def _bound_deleted_events(self) -> int:
        """Return a time after which the copy has all its events, although Kafka has deleted its first records.

        Kafka does not say what it has deleted. But no event is much later than its broker timestamp, so the first remaining
        record of a partition limits the times of all deleted ones.
        """
        places = [(self._topic.name, partition) for partition, first in enumerate(self._copy.first_offsets) if first]
        records = KafkaAdmin.connect(self._settings.kafka).first_since(dict.fromkeys(places, 0))
        ahead_ms = int(self._settings.worker.max_ahead_seconds * SECOND_MS)
        return max(
            records[place][1] + ahead_ms if place in records else self._settings.clients.now_ms() for place in places
        )

    # --- the source

    def _read_source_log(self) -> Log:
        """Return the part of the source that a new copy has."""
        name = self._external.topic
        log = read_logs(self._settings, [name]).get(name)
        if log is None:
            raise ChangeError(
                f"topic {name}, the source of {self._topic.name}, does not exist",
                hint=f"correct the name; or {_KEEP_HINT}",
            )
        admin = KafkaAdmin.connect(self._settings.kafka)
        if start_offsets := find_start_offsets(admin, self._external, dict(enumerate(log.end_offsets))):
            return replace(log, first_offsets=tuple(start_offsets.values()))
        if self._external.start != "latest" or not self._is_same(log):
            return log
        firsts = (min(max(first, self._history.first_offset(p)), end) for p, (first, end) in stretches_of(log).items())
        return replace(log, first_offsets=tuple(firsts))

    def _is_same(self, source: Log) -> bool:
        """Return whether a topic is the one that has been copied so far, by its name and its id."""
        return (self._position.source, self._position.source_id) == (self._external.topic, source.topic_id)

    def _shortened_partitions(self, source: Log) -> list[int]:
        """Return the partitions of the source that have lost records since the copy began."""
        began = self._history.first_offset if self._is_same(source) else lambda _: 0
        return [partition for partition, first in enumerate(source.first_offsets) if first > began(partition)]

    def _has_all_records(self, source: Log) -> bool:
        """Return whether the source is known to have every record that was ever copied."""
        return (
            self._is_same(source)
            and not self._history.has_other_source
            and not self._shortened_partitions(source)
            and read_cleanup_policy(self._settings.kafka, self._external.topic) == "delete"
        )

    def _limits_of_unseen_events(self, source: Log, in_source: SourceSurvey) -> Iterator[int]:
        """Yield times until which the source may lack events that the copy does not have either."""
        if any(self._copy.first_offsets):
            yield self._bound_deleted_events() + in_source.shift_ms
        selects_others = any(
            deployed.options.get(name) != self._declared.options.get(name)
            for deployed in self._history.declarations
            for name in _SELECTING_OPTIONS
        )
        if selects_others or not self._has_copy:
            latest_ms = max(in_source.first_times.values(), default=self._settings.clients.now_ms())
            for partition in self._shortened_partitions(source):
                yield min(in_source.first_times.get(partition, latest_ms), self._settings.clients.now_ms()) - 1

    def _new_converter(self, declaration: CopyDeclaration, privacy: PrivacyRules = NO_PRIVACY_RULES) -> "Converter":
        from fluvial.producers.external.conversion import Converter, record_format  # loads all formats

        topic = declaration.as_topic(self._topic.name)
        assert topic.source is not None
        return Converter(
            topic, declaration.schema, record_format(topic.source.format, self._sources.registry), 0, privacy
        )

    def _privacy_rules(self) -> PrivacyRules:
        gateway = self._settings.gateway
        privacy = topic_privacy_rules(
            gateway, self._topic.name, self._declared.schema, gateway.pseudonyms, dry_run_keys
        )
        if privacy.pseudonyms and not gateway.pseudonym_keys.exists():
            raise ChangeError(
                f"{gateway.pseudonym_keys} does not exist, so a new copy of {self._topic.name} would have other pseudonyms",
                hint="set gateway.pseudonym_keys to the file of the copiers",
            )
        if privacy.pseudonyms:
            require_pseudonym_keys(self._settings)
        return privacy

    def _losses(self, new_copy: NewCopy, missing: int, in_source: SourceSurvey) -> Iterator[str]:
        source = self._external.topic
        if new_copy.lacks_until_ms is not None:
            what = (
                f"{missing:,} events that {source} no longer has"
                if missing
                else f"events that {source} may no longer have"
            )
            yield f"{what}, until {iso_from_ms(new_copy.lacks_until_ms)}. {_KEEP_HINT}"
        if self._is_same(new_copy.source):
            firsts = dict(enumerate(new_copy.source.first_offsets))
            if unread := offsets_between(self._position.offsets, firsts):
                yield f"{unread:,} offsets of {source} that were deleted before they were copied"
        if self._external.start == "latest" and (self._history.is_assumed or not self._is_same(new_copy.source)):
            yield f'the effect of start="latest": it is unknown where that was in {source}, so all its records are copied'
        if in_source.misfits:
            yield f"the events of {in_source.misfits:,} records that become dead letters, such as: {in_source.misfit_reason}"
        if self._settings.worker.archive:
            yield f"the use of its archive in {self._settings.worker.archive}, which has the previous events: move that away"
        catalog = self._sources.catalog
        selected = {one.name for one in catalog.select_results(self._settings.worker.pipelines)}
        readers = {view.name for view in catalog.views if self._topic.name in view.topics.values()}
        if others := sorted(readers - selected):
            yield f"the log of {', '.join(others)}, whose workers stop until `fluvial apply` has run for their group"
