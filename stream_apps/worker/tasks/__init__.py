"""What a worker does in the background, apart from processing batches."""
