"""The name and the Avro schemas of the shuffle topic, through which the exchanges of all views send their rows.

`SHUFFLE_SCHEMA` is the base, and is used as it is by the released plans that have a shuffle topic of their own.
`SHARED_SHUFFLE_SCHEMA` is for the topic of all views, so it also says which views a record is for. `BUNDLE_SCHEMA` replaces it
when tables are routed to task topics: a bundle is one record with the messages of several views.
"""

from typing import Any

SHUFFLE_SUFFIX = ".shuffle"
# A shuffled record has changed rows for one `Exchange`. Receivers recognise a repetition by its sender, offset and sequence.
SHUFFLE_SCHEMA: dict[str, Any] = {
    "type": "record",
    "name": "ShuffledRows",
    "namespace": "fluvial",
    "fields": [
        {
            "name": "event_time",
            "type": {"type": "long", "logicalType": "timestamp-millis"},
            "doc": "When it was computed.",
        },
        {"name": "generation", "type": "long"},
        {"name": "node", "type": "int", "doc": "The number of the exchange in the view's plan."},
        {"name": "sender", "type": "int", "doc": "The partition that has computed the rows."},
        {"name": "sender_offset", "type": "long"},
        {"name": "sequence", "type": "long"},
        {"name": "rows", "type": "bytes", "doc": "A piece of an Arrow stream."},
        {"name": "is_last", "type": "boolean", "doc": "Whether this piece completes the stream."},
    ],
}
SHARED_SHUFFLE_TOPIC = "fluvial.all-views.shuffle"
SHARED_SHUFFLE_SCHEMA = SHUFFLE_SCHEMA | {
    "name": "SharedShuffledRows",
    "fields": [
        *(one for one in SHUFFLE_SCHEMA["fields"] if one["name"] != "generation"),
        {"name": "part", "type": "string", "doc": "The view whose plan has the exchange."},
        {"name": "recipients", "type": "string", "doc": "The views that read it, as in hours@0,days@2."},
    ],
}
BUNDLE_SCHEMA = SHUFFLE_SCHEMA | {
    "name": "ShuffledBundle",
    "fields": [
        *(one for one in SHUFFLE_SCHEMA["fields"] if one["name"] in ("event_time", "sender", "sender_offset")),
        {"name": "format", "type": "int"},
        {"name": "addresses", "type": "string", "doc": "Lines of a part and its recipients: hours hours@0,days@2."},
        {"name": "pieces", "type": "bytes", "doc": "Barriers and pieces of Arrow streams, each after a header."},
    ],
}
