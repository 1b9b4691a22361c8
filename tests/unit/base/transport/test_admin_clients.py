"""Without the options of `admin_client`, a client waits for minutes for a controller that is down."""

import re
from pathlib import Path

import fluvial
from fluvial import producers, sinks, stream_apps

# The local cluster asks its own brokers while they start, and tries again with a new client.
CREATING_FILES = {"base/transport/admin.py", "operations/cluster/servers/kafka.py"}


def test_all_admin_clients_of_services_and_commands_have_the_same_options():
    folders = [Path(package.__file__).parent for package in (fluvial, producers, sinks, stream_apps)]
    creating_files = {
        path.relative_to(folder).as_posix()
        for folder in folders
        for path in folder.rglob("*.py")
        if re.search(r"AdminClient\(|or AdminClient\b", path.read_text(encoding="utf-8"))
    }
    assert creating_files == CREATING_FILES
