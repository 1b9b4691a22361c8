"""Settings: command-line flag > environment (FLUVIAL_KAFKA__BROKERS) > fluvial.toml > the local cluster's file > default.

Unknown names are rejected in every source. Only the composition root (``fluvial.services`` and the command line) calls
`load_settings`; everything else receives the section that it needs. The sections of servers also carry the `Clients`.
"""

from fluvial.settings.clients import DEFAULT_CLIENTS, Clients
from fluvial.settings.loading import (
    CLUSTER_FILE,
    DECLARATIONS_FILE,
    ENV_PREFIX,
    NOT_SETTINGS,
    cluster_dir,
    load_settings,
    merge_settings,
    settings_from,
)
from fluvial.settings.masking import masked, secrets_of
from fluvial.settings.servers import CassandraSettings, Consistency, KafkaSettings, RegistrySettings
from fluvial.settings.services import (
    AlertSettings,
    ApiSettings,
    GatewaySettings,
    Settings,
    SinkSettings,
    SqlSettings,
    StorageSettings,
    TraceSettings,
    WatchSettings,
    WorkerSettings,
)

__all__ = [
    "CLUSTER_FILE",
    "DECLARATIONS_FILE",
    "DEFAULT_CLIENTS",
    "ENV_PREFIX",
    "NOT_SETTINGS",
    "AlertSettings",
    "ApiSettings",
    "CassandraSettings",
    "Clients",
    "Consistency",
    "GatewaySettings",
    "KafkaSettings",
    "RegistrySettings",
    "Settings",
    "SinkSettings",
    "SqlSettings",
    "StorageSettings",
    "TraceSettings",
    "WatchSettings",
    "WorkerSettings",
    "cluster_dir",
    "load_settings",
    "masked",
    "merge_settings",
    "secrets_of",
    "settings_from",
]
