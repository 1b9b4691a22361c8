"""The ledger accounts for every record: aggregated, late, duplicate or dead."""
