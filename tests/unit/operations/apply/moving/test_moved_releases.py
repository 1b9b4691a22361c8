"""The recorded states of releases are resized in the middle of their input, and still end with the recorded rows."""

import pytest

from fluvial.base.formats.record_batches import TICK_HEADER
from fluvial.base.results.layout import PARTITION
from fluvial.base.transport.messages import columns_of
from fluvial.base.transport.publisher import ProducerRecord
from fluvial.errors import MoveError
from fluvial.stream_apps.plan.upgrade.released_plans import as_first_plan
from fluvial.stream_apps.plan.views.nodes import ID, SIGN
from support.moving import Resizable
from support.view_recordings import (
    PARTITIONS,
    RECORDED_SCHEMA_ID,
    SCHEMA_ID_BYTES,
    Published,
    ViewWorker,
    deploy,
    load_snapshots,
    read_recordings,
)

NAMES = ("fold", "total", "accumulate", "whole query")
CASES = [*(("241407b9", name) for name in NAMES), *(("b835e63c", name) for name in ("total", "outer join", "alert"))]


class RecordedCluster(Resizable):
    """Continues a moment of a recording. It has the text of each row of view v, as recordings do."""

    def __init__(self, recording, moment):
        digests = recording.get("digests") or {"v": as_first_plan(deploy(recording["sql"]).catalog.views[-1]).digest}
        worker = ViewWorker(recording["sql"], recording["schemas"], tuple(digests.items()))
        super().__init__(worker.deployment.catalog, PARTITIONS)
        self.now_ms += 1_000_000
        self.texts = dict(moment["rows"])
        self.run_stages(self.stages | worker.stages)
        for place, snapshot in load_snapshots(moment).items():
            self.stages[place].restore(snapshot)
            for record in recording["logs"][place][: moment["log_ends"][place]]:
                worker.append(Published(*record), RECORDED_SCHEMA_ID)
            self.settler.replay(columns_of(*place, worker.logs[place], len(worker.logs[place])))

    def _apply(self, changes):
        for row in changes.rows.to_pylist() if changes.view.name == "v" else ():
            key = (row.pop(PARTITION, changes.partition), row.pop(ID))
            if row.pop(SIGN) > 0:
                assert key not in self.texts
                self.texts[key] = str([str(value) for value in row.values()])
            else:
                del self.texts[key]

    def send_recorded(self, record):
        [name] = [name for name, table in self.catalog.tables.items() if table.topic == record.topic]
        if TICK_HEADER not in record.headers:
            prefix = self.deployment.ids[record.topic].to_bytes(SCHEMA_ID_BYTES)
            self.send_records(name, [ProducerRecord(record.key, record.value and prefix + record.value)])
        elif record.partition == 0:
            mark = ProducerRecord(record.key, None, tuple(record.headers.items()))
            for stage in self.list_table_stages(name):
                self.settler.append(stage.plan.topic, stage.partition, [mark], self.now_ms)


@pytest.mark.extended
@pytest.mark.parametrize(("release", "name"), CASES)
def test_recorded_state_continues_in_three_tasks(release, name):
    recording = read_recordings(release)[name]
    moment = min(recording["moments"], key=lambda moment: moment["sent_inputs"])
    cluster = RecordedCluster(recording, moment)
    cluster.resize(3, rebuildable_tables=["readings"])  # it has an identity, and was not placed by murmur2
    for record in recording["inputs"][moment["sent_inputs"] :]:
        cluster.send_recorded(Published(*record))
    cluster.settler.drain()
    assert sorted(cluster.texts.values()) == sorted(recording["rows"].values())


@pytest.mark.extended
def test_view_of_0_3_that_has_ignored_an_erasure_is_refused():
    recording = read_recordings("241407b9")["limit"]
    cluster = RecordedCluster(recording, min(recording["moments"], key=lambda moment: moment["sent_inputs"]))
    with pytest.raises(MoveError, match="view v has read other rows than table orders has"):
        cluster.resize(3)
