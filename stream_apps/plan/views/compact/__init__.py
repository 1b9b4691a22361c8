"""The *compact plan* of a view keeps no row for each event, where the usual plan would. It allows a retention.

It replaces the events by summaries right after their scan. A "summary" is one row with the totals of all events that later nodes
treat alike. The node that computes the summaries has a frozen state, and so keeps the share of expired events. Summaries take
further nodes, and save nothing if each has few events, so a view only runs this plan if a retention needs it. The nodes of
neither plan depend on the retention. The modules are:

event_paths     the nodes between events and the step that summarizes them
event_values    which values of the events these nodes need
early_totals    the totals of the events with the same such values
aggregates      computes an aggregate from these totals
arithmetic      computes from them the sums and extremes of expressions over both sides of a join
clock_buckets   compares totals with a clock that moves in steps
early_flags     compares single events with the clock before a join
wide_sums       divides numbers of more than 18 digits, so that no sum can overflow
first_rows      keeps only the events that can be in a top N
first_matches   keeps only the first events that can match another row
correlated      applies all this to the subqueries that are run for each outer row
unused_items    lets such a subquery read only the columns that the view needs
stored_times    lets the output of window functions expire with its bucket
need            finds the regular plans that could be more compact
"""
