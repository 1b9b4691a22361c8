"""The stored versions of lookups: one topic each, with one partition and without retention."""
