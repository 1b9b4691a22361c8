"""What operators do: provision, apply, erase, audit, monitor, and run a local cluster."""
