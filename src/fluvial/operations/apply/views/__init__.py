"""Decides what `fluvial apply` does to one view or one stored table, and looks after the rows and alerts of views.

Start with `plan` for views and with `tables` for stored tables. If events have expired, `expired_events` finds what is left of
them, `expired_input` works out which rows a view can compute from that, and `continuation` lets it keep its state instead.
"""
