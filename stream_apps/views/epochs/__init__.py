"""Epochs: a view only publishes what its query returns for a prefix of each input partition.

An *epoch* is named by a time in epoch ms, and has the records that the brokers had appended by then. A *barrier* ends it: first
as a mark in every partition of the view's tables, then as a record from every sender of an exchange to every receiver.

    pacing      when a worker writes barriers
    rounds      lets the views of a worker begin together
    recent      cuts the changes of a table at the time of a barrier
    alignment   holds back what follows a barrier, until the partition has finished that epoch
    outbox      holds back the output until then
    flow        combines these with the nodes of a partition
"""
