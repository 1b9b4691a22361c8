-- What a device sends in each request or message.
CREATE TABLE docks (
    station VARCHAR NOT NULL, event_time TIMESTAMPTZ NOT NULL, bikes INTEGER, battery DOUBLE, is_locked BOOLEAN,
    fare DECIMAL(8, 2), trip UUID, serviced DATE, note VARCHAR
) WITH (key = 'station', time = 'event_time', identity = 'station, event_time');

-- Two tables that differ only in the types of their last three columns.
CREATE TABLE plain_rows (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, price DOUBLE, due TIMESTAMPTZ, buyer DOUBLE)
WITH (key = 'shop', time = 'sold');
CREATE TABLE typed_rows (shop VARCHAR NOT NULL, sold TIMESTAMPTZ NOT NULL, price DECIMAL(12, 2), due DATE, buyer UUID)
WITH (key = 'shop', time = 'sold');
