"""`fluvial infer`: proposes a table and a first view for the rows of a file or a topic.

The packages `files` and `topics` read the rows and choose the type of each column. The modules beside them choose the key,
the identity and the view in the same way for both, and `statements` writes the result as SQL.
"""
