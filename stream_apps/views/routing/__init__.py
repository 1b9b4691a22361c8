"""The routers, which copy the records of each table from its origin to the tasks of their keys.

    reading        fetches all partitions of the origin
    whole_batches  finds the record batches that one task can get as they are
    merging        orders the records by broker time
    keys           chooses the task of each record
    packing        puts the records into *packs*, whose bytes are in `fluvial.base.formats.packs`
    mark_queue     holds back marks until the records before them are routed
    router         repeats these steps, and `positions` stores how far it has come
    extension      runs the routers of a worker

A router has no checkpoint, and several may run at once. Each pack says which offsets of the origin it covers for its task, and a
record always goes to the same task. So a table can tell repetitions and gaps from its own log alone: see `tables.unpacking`.
"""
