"""Isolation: a view that is slow, fails or is behind does not hold back the others of its partition.

    stopwatch    measures the refreshes of views, and interrupts one that takes too long
    slowness     decides which views are slow
    suspended    the snapshot that takes the place of such a view in its stage
    catch_up     reads the records that the consumer has passed, also for tables
    lane         runs suspended views in another thread, until they can return
    supervisor   suspends views, and starts and ends the lanes of a worker

The output of a view is a function of its log, wherever and however often it is computed. So clocks may decide all of this.
"""
