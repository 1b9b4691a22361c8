"""The services as processes: worker, sink, gateway, API, copier, feed and notifier.

The module of each service combines settings, clients and the parts of that service. The other modules have what services share,
such as signal handling and following `fluvial apply`.
"""
