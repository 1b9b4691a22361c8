"""A worker in memory whose partitions, barriers and restarts a test controls."""

from collections import defaultdict

from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.stream_apps.plan.graph import Catalog
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from fluvial.stream_apps.views.messages.marks import refresh_mark
from fluvial.stream_apps.views.runtime.progress import list_progress
from fluvial.stream_apps.views.scheduling.pacing import EpochPacer
from fluvial.stream_apps.worker.operators.flush import Flush, FlushReason
from fluvial.stream_apps.worker.operators.protocol import EncodedRecords
from fluvial.testing.memory import PARTITIONS, Deployment
from support.memory_workers import MemoryWorker

BROKER_TIME_MS = 1_900_000_000_000


class Cluster(MemoryWorker):
    """Each record has a later broker time. ``finished`` has the rows of view v at the end of each epoch, by partition."""

    def __init__(self, declaration, partitions=PARTITIONS):
        self.deployment = Deployment(Catalog([declaration]))
        super().__init__(self.deployment, partitions=partitions)
        self.now_ms = BROKER_TIME_MS
        self.pacer = EpochPacer(self.deployment.plans, dict.fromkeys(self.deployment.plans, partitions))
        self.changed_views = set()
        self.finished = defaultdict(dict)
        self._rows = defaultdict(dict)

    def _append(self, place, key, value, headers=()):
        self.now_ms += 1
        self._logs[place].append(PlainRecord(len(self._logs[place]), self.now_ms, key, value, headers))

    def list_unread(self):
        return [place for place, log in self._logs.items() if len(log) > self._stages[place].next_offset]

    def _process(self, place):
        """Process one record of the view's topic, or all of a table."""
        stage = self._stages[place]
        records = self._logs[place][stage.next_offset :][: None if stage.plan.tables else 1]
        output = stage.process(columns_of(*place, records, records[-1].offset + 1))
        self._write_rows(output)
        self._write_alerts(output)
        self._append_output(stage, output)
        rows = self._rows[place]
        for changes in output.changes:
            self.changed_views.add(changes.view.name)
            for row in changes.rows.to_pylist() if changes.view.name == "v" else ():
                row_id = row.pop(ID)
                if row.pop(SIGN) > 0:
                    rows[row_id] = tuple(row.values())
                else:
                    del rows[row_id]
        for progress in list_progress([stage]):
            if (
                progress.view.name == "v"
                and progress.place == progress.view.nodes[-1].traits.place
                and progress.finished_epoch
            ):
                self.finished[progress.finished_epoch].setdefault(stage.partition, list(rows.values()))

    def read_logs(self):
        while places := self.list_unread():
            self._process(places[0])

    def restart(self, place):
        snapshot = self._stages[place].state()
        self._stages[place] = self._new_stage(*place)
        self._stages[place].restore(snapshot)

    def write_own_marks(self):
        for stage in self._stages.values():
            self._append_output(stage, stage.flush(Flush(FlushReason.END_OF_RUN)))

    def prepare_barrier(self, name):
        """Return the records of an epoch that ends now, each with its topic."""
        [view] = self.deployment.catalog.select_views(name)
        plans = [self.deployment.plans[topic] for topic in view.table_topics.values()]
        generations = {part.name: 0 for part in view.parts}
        marks = ((plan, partition) for plan in plans for partition in range(self._partitions))
        return [
            EncodedRecords(plan.topic, [refresh_mark(plan, number, generations, self.now_ms)]) for plan, number in marks
        ]

    def ask_pacer(self, now, partitions=range(PARTITIONS)):
        stages = [stage for stage in self._stages.values() if stage.partition in partitions]
        return self.pacer.list_barriers(stages, Flush(FlushReason.TIMER, now, measures_costs=False))
