"""What an edit of a declaration means for the rows and the plan that a view already has.

The edits of stored tables are in `fluvial.deployment.changes.views.edits`, because workers need them too.
"""
