"""What is deployed, and its health. Services and operations both need to know that."""
