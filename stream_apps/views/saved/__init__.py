"""The rows of views outside of Cassandra: in their result topics, and as *saved rows* in the storage.

Expired events cannot be read again, so the rows of their views must outlive both Cassandra and Kafka's retention.
The saved rows of a view are its result topic up to some offsets, compacted.

Scans read them too. So all other views have them as well, but theirs are optional: no recovery and no snapshot uses these,
and they are discarded as soon as they cannot follow their view.
"""
