"""The TLS context of clients that connect to Kafka or Cassandra."""

import ssl
from pathlib import Path

from fluvial.errors import SettingsError
from fluvial.settings import CassandraSettings, KafkaSettings


def client_tls(settings: KafkaSettings | CassandraSettings, section: str) -> ssl.SSLContext:
    """Return a TLS context with the CA and the client certificate of some settings.

    Raises:
        SettingsError: a file cannot be read, or the key's password is wrong.
    """
    at, where = "ssl_ca_location", settings.ssl_ca_location
    try:
        if where is not None and Path(where).is_dir():
            context = ssl.create_default_context(capath=where)
        else:
            context = ssl.create_default_context(cafile=where)
        if settings.ssl_certificate_location is not None:
            at, where = "ssl_certificate_location", settings.ssl_certificate_location
            # Without a password, OpenSSL would ask for one on the terminal.
            password = settings.secret("ssl_key_password") or ""
            context.load_cert_chain(where, settings.ssl_key_location, lambda: password)
    except OSError as e:
        reason = "no valid PEM file, or its key or password is wrong" if isinstance(e, ssl.SSLError) else e.strerror
        raise SettingsError(
            f"{section}.{at} {where}: {reason or e}", hint=f"check the settings {section}.ssl_*"
        ) from None
    return context
