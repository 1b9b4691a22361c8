"""One file per process: each combines settings, clients and the parts of one service."""
