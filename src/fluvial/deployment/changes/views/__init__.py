"""How declared tables and views differ from the deployed ones, and what a worker can rebuild by itself."""
