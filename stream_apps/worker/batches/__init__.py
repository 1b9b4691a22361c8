"""A fetched batch in a worker: `scheduler` decides when it runs, and `path` is what happens to it then."""
