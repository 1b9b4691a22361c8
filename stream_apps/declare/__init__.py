"""What the declarations of both engines consist of: topics, result tables and durations."""
