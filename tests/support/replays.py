"""Reads the log of a worker in memory again, in other batches."""

from itertools import pairwise

from fluvial.base.transport.messages import columns_of
from fluvial.stream_apps.worker.encoding import encode_output
from fluvial.stream_apps.worker.operators.protocol import EncodedColumns


def replay(worker, deployment, place, cuts):
    """Return the records by topic that result from a log, if a new stage takes over at each cut."""
    log = worker._logs[place]
    published = {}
    stage = worker._new_stage(*place)
    for begin, end in pairwise([0, *cuts, len(log)]):
        output = stage.process(columns_of(*place, log[begin:end], end))
        output.marks.clear()  # when a worker asks for a refresh is its own choice; the log decides where it happens
        for part in encode_output(output, stage.plan, deployment.writers):
            published.setdefault(part.topic, []).extend(
                part.values.tolist() if isinstance(part, EncodedColumns) else part.records
            )
        snapshot = stage.state()
        stage = worker._new_stage(*place)
        stage.restore(snapshot)
    return published, stage.ledger()
