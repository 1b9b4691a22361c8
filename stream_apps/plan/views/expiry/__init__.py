"""What the *horizon* of a table means for the nodes of a view. The table neither has nor accepts events before that time.

bounds                follows a time through expressions
links                 finds the times that tie the output of a node to its inputs
cutoffs               which stored rows of a node can go
frontiers             which rows can still change, and so which stored rows can go
completeness          which rows can be computed again
first_stateful_nodes  the nodes that keep a frozen state
contents              what a frozen state holds, so that an edited view can begin with it
lacking_columns       which columns lack expired events after such an edit
listed_rows           which rows a running view can still give to a new reader
lifetimes             how long each node keeps its rows, and which nodes need expired events
id_copies             which columns have an erased id
orphans               how a node removes what it still has of an erased id's expired events
kept_events           plans on_expiry = 'keep'
event_times           plans on_expiry = 'freeze'
frozen_matches        the cutoffs of the nodes that 'freeze' applies to
sessions              lets the sessions over a changing table expire
choices               refuses a view that needs expired events, and offers the values of on_expiry that work

A "bound" is a lower limit for a time column, such as the earliest time that can still change. All bounds are epoch microseconds,
like the positions that order stored rows. Horizons and clocks are epoch milliseconds.
"""
