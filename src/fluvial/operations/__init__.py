"""The commands that change or examine a deployment, such as apply, erase, audit and import; and the local cluster."""
