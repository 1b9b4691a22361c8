"""Epochs: a view only publishes what its query returns for a prefix of each input partition.

An epoch is named by a time in epoch ms. Its barrier is first a mark in every partition of the view's tables, and then a record
from every sender of an exchange to every receiver.

    recent      cuts the changes of a table at the time of a barrier
    alignment   holds back what follows a barrier, until the partition has finished that epoch
    horizons    finds the events that have expired for all senders
    input       combines these, and admits one epoch at a time to the nodes
    outbox      holds back their output until the epoch is finished
"""
