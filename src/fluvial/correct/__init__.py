"""Commands that correct stored results: replay, rebuild and erase."""
