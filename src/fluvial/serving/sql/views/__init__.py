"""The sources from which SQL statements read stored tables and the rows of views, and the fast path for lookups by key."""
