"""Freshness: finds the time through which each view is complete in its Cassandra table.

    positions   what workers say about their views when they commit offsets
    tracking    follows the records of a moment through copiers, routers, workers and sinks
    waits       tells workers that someone waits for a view with a lag

`fluvial.serving.freshness` reads the offsets for that, and lets readers wait. Nothing is written while no events arrive.
"""
