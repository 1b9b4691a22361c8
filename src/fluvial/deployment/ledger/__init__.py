"""The ledger accounts for every record: used, duplicate, filtered or dead-lettered."""
