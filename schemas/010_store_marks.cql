-- What the rows of each view were computed from, so that services notice when Kafka or Cassandra has lost data.
-- Sinks replace one row per view every 20 seconds. It has JSON with topic ids and offsets, a few kB, and no keys of events.
CREATE TABLE IF NOT EXISTS store_marks (
    pipeline text,
    generation int,
    topics text,
    written text,
    PRIMARY KEY (pipeline, generation)
) WITH CLUSTERING ORDER BY (generation DESC)
    AND comment = 'The topics and offsets from which the rows of each pipeline were computed.';
