# Scrapes all services of compose.yaml. For other machines, enter the hosts of your services and their watch.port.
global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [rules.yml]

scrape_configs:
  - job_name: fluvial
    dns_sd_configs:
      # The name of a service resolves to the addresses of all its replicas.
      - names: [worker, sink, copier, notifier]
        type: A
        port: 9464
        refresh_interval: 10s
  - job_name: fluvial-http
    dns_sd_configs:
      - names: [api]
        type: A
        port: 8080
        refresh_interval: 10s
      - names: [gateway]
        type: A
        port: 8070
        refresh_interval: 10s
