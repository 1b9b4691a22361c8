"""Released import path of `fluvial.compiling.kernel_cache`, which Dockerfiles use."""

from fluvial.compiling.kernel_cache import current_folder

__all__ = ["current_folder"]
