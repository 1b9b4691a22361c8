"""Check, back up and restore the files of tables and views."""
