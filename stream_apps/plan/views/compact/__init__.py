"""The *compact plan* of a view keeps no row for each event, where the usual plan would. It allows a retention.

It summarizes events right after their scan, so its first stateful nodes have frozen states. That takes further steps, and saves
nothing if a summary has few events, so a view only runs it if a retention needs it. Neither plan depends on the retention.

event_paths     the nodes between events and the step that summarizes them
event_values    which values of the events these nodes need
early_totals    the totals of the events with the same such values
aggregates      computes an aggregate from these totals
arithmetic      does so for sums and extremes of expressions over both sides of a join
clock_buckets   compares totals with a clock that moves in steps
early_flags     compares single events with the clock before a join
wide_sums       divides numbers of more than 18 digits, so that no sum can overflow
first_rows      keeps only the events that can be in a top N
first_matches   does so for the matches of another row
correlated      applies all this to the subqueries that are run for each outer row
unused_items    lets such a subquery read only the columns that the view needs
stored_times    lets the output of window functions expire with its bucket
need            finds the regular plans that could be more compact
"""
