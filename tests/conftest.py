"""Test configuration; makes ``tests/support`` importable as ``support``."""

import os
import signal
import ssl
import sys
from pathlib import Path

import hypothesis

sys.path.insert(0, str(Path(__file__).parent))

pytest_plugins = [
    "support.cached_plans",
    "support.forked",
    "support.garbage",
    "support.servers",
    "support.scheduling",
    "support.failures",
    "support.durations",
]

# Tests do no linear algebra, but its idle threads take CPU time in every process that imports numpy.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
# Each new HTTP client would parse a file of all trusted certificates, for 0.1 s. A directory is only read when needed.
os.environ.pop("SSL_CERT_FILE", None)
os.environ.setdefault("SSL_CERT_DIR", ssl.get_default_verify_paths().openssl_capath)

# Background processes of a shell script ignore SIGINT, which tests send to themselves and to their subprocesses.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
# Raise KeyboardInterrupt on SIGTERM, so that fixtures stop their servers.
signal.signal(signal.SIGTERM, signal.default_int_handler)

# Hypothesis uses the same examples in each run, so that a new failure is caused by a change; `make soak` tries new ones.
# No deadline: the first example may compile a kernel, and the machine may be busy.
_OPTIONS = {"deadline": None, "suppress_health_check": list(hypothesis.HealthCheck)}
hypothesis.settings.register_profile("fixed", derandomize=True, max_examples=15, **_OPTIONS)
hypothesis.settings.register_profile("thorough", derandomize=True, max_examples=50, **_OPTIONS)
hypothesis.settings.register_profile("quick", derandomize=True, max_examples=5, **_OPTIONS)
hypothesis.settings.register_profile("fresh", print_blob=True, max_examples=500, **_OPTIONS)
hypothesis.settings.load_profile("fixed")
