"""What the sender of a record says about it besides its values. Tables get this as optional columns of the records."""

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from fluvial.base.formats.columnar.records import Mask
from fluvial.base.transport.row_headers import ALL_NULLS
from fluvial.stream_apps.declare.sql.definitions import SqlTable
from fluvial.stream_apps.views.storage.hashing import as_array

# A BIGINT that all copies of an event share. The gateway sets it if no identity would recognise a retry.
RETRY_ID = "__retry_id"
# Accompanies the retry id: the broker's time in epoch ms, which differs between the copies.
APPEND_TIME = "__append_time"
# The names of the columns for which the sender has given no value, separated by commas. In these columns, the record has
# null, a default or the time of receipt.
UNSTATED = "__unstated"
# Where it is true, a record replaces the row of its key, whichever has the greater version.
RESETS_VERSION = "__resets_version"
# Where it is true, an event replaces the stored one with its identity.
REPLACES = "__replaces"


def find_unstated(records: pa.Table, table: SqlTable) -> Mapping[str, Mask]:
    """Return, for each column in `SqlTable.sent_columns`, a mask of the records that do not state it."""
    is_unstated = {column.name: np.zeros(len(records), np.bool_) for column in table.sent_columns}
    if UNSTATED not in records.schema.names:
        return is_unstated
    encoded = as_array(records[UNSTATED]).fill_null("").dictionary_encode()
    lists = [text.split(",") for text in encoded.dictionary.to_pylist()]
    numbers = encoded.indices.to_numpy()
    lacks_nulls = np.array([names == [ALL_NULLS] for names in lists], np.bool_)[numbers]
    for column in table.sent_columns:
        is_listed = [any(name in names for name in column.names) for names in lists]
        is_null = records[column.name].is_null().to_numpy()
        is_unstated[column.name] = np.array(is_listed, np.bool_)[numbers] | (lacks_nulls & is_null)
    return is_unstated
