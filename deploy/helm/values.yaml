# The image that docker/Dockerfile builds, in your registry, and the name of a Secret with the login for it.
image: fluvial:0.6.0
imagePullSecret: ""

# Your declarations, their schemas and the modules that they import, as texts by file name:
#   --set-file 'declarations.energy\.py=energy.py'
# They are mounted in /declarations. SQL files, and Python files that assign DECLARATION, are loaded unless
# settings.worker.declarations is set. Only jobs get the SQL files: services run what was applied.
declarations: {}

# Where tables and views keep their files (docs/reference/storage.md). One of both is required: it also has the snapshots
# that undo a change.
#   url     s3://, gs://, az:// or hdfs://. Its credentials belong into `secrets.variables`, and its port into `network.egressPorts`
#   claim   an existing PersistentVolumeClaim with ReadWriteMany. Workers and `init` mount it, and the API without write access
storage:
  url: ""
  claim: ""

# Buckets in another region or account, or on another server (docs/reference/storage.md#several-accounts-or-regions). A pod gets
# only those that its arguments or settings name. `secret` is a Secret with further variables, under their standard names:
#   backup: {url: "s3://backups", variables: {AWS_REGION: eu-west-1}, secret: backup-keys}
stores: {}

# The settings of fluvial.toml, for all services. Passwords belong into a Secret.
settings:
  log_format: json
  # The tasks of views, which limit the pods of workers. `fluvial apply` changes them. Without this setting, an upgrade keeps them,
  # and a new installation gets one for each pod that services.worker may have, but at least four.
  # worker: {parallelism: 8}
  kafka:
    brokers: kafka:9092
    partitions: 12
  registry:
    url: http://registry:8081
  cassandra:
    contact_points: cassandra
    local_datacenter: datacenter1
  gateway:
    http_url: http://0.0.0.0:8070
    grpc_target: 0.0.0.0:8071
    keys_file: /etc/fluvial/fluvial-keys.json
    pseudonym_keys: /etc/fluvial/fluvial-pseudonyms.keys
  api:
    url: http://0.0.0.0:8080
    keys_file: /etc/fluvial/fluvial-keys.json
    # mysql_url: mysql://0.0.0.0:3306     adds the port `mysql` to its Service; needs tls_cert, tls_key and an https URL
  sql: # statements run in the API's pods, and must fit into their memory
    concurrency: 2
    memory_mb: 512
  watch:
    host: 0.0.0.0
    port: 9464

# Names of existing Secrets. `variables` contains settings such as FLUVIAL_KAFKA__SASL_PASSWORD. The files of `files` are
# mounted in /etc/fluvial: API keys, pseudonym keys, certificates.
secrets:
  variables: ""
  files: fluvial-files

# `fluvial init` before each installation and upgrade. A service may have its own Secret with `variables`, for its own user.
# To change views that are deployed, use `args: [apply, --no-wait]`. It stops at a plan that loses anything.
# Accept that with `--set` for one upgrade, never in this file (docs/reference/deployment.md#kubernetes).
init:
  enabled: true
  args: [init]
  variables: ""

# Commands that run in pods of their own, by a `schedule` or by `kubectl create job NAME --from=cronjob/RELEASE-apply`.
# They have the `variables` of `init`, and the `cache`, `resources` and `settings` of services.worker, unless they set their own.
#   backup: {args: [storage, backup, "s3://backups/fluvial"], schedule: "17 3 * * *"}
jobs:
  apply: {args: [apply]} # fails, and changes nothing, if its plan loses anything

# Each service has:
#   args          the arguments of `fluvial`
#   stable        for consumers, whose pods keep their names
#   graceSeconds  more than it needs to stop
#   settings      optional: replace the common ones for this service. Its ports follow from its settings
#   cache         for workers: the volume in which views cache their rows. It may be lost at any time. `gigabytes` is its size, of
#                 which views use at most 90 %. With a `storageClass`, each pod claims a volume. Otherwise it is on the node's
#                 disk, and the pod requests that size and 1 GiB more as ephemeral storage
#   autoscale     starts more pods when the lag per pod exceeds `lag` events: up to kafka.partitions, and workers of views up to
#                 worker.parallelism. It needs KEDA 2.20, names in kafka.brokers that resolve in KEDA's namespace, and a
#                 TriggerAuthentication if Kafka requires a login or TLS
services:
  worker:
    args: [worker]
    stable: true
    replicas: 2
    graceSeconds: 90
    cache: {gigabytes: 9, storageClass: ""}
    resources: {requests: {cpu: "1", memory: 1Gi}, limits: {memory: 2Gi}}
    autoscale: {enabled: false, lag: 100000, authentication: ""}
  sink:
    args: [sink]
    stable: true
    replicas: 2
    graceSeconds: 90
    resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 1Gi}}
    autoscale: {enabled: false, lag: 100000, authentication: ""}
  # For topics of other systems. One pod is active for each topic; the others stand by.
  copier:
    args: [copier]
    replicas: 0
    graceSeconds: 30
    resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 1Gi}}
  gateway:
    args: [gateway]
    replicas: 2
    graceSeconds: 60
    # Enough for settings.gateway.max_connections with TLS (docs/reference/gateway.md#limits).
    resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 3Gi}}
  api:
    args: [api]
    replicas: 2
    graceSeconds: 30
    resources: {requests: {cpu: 500m, memory: 512Mi}, limits: {memory: 3Gi}}
  # Needs FLUVIAL_ALERTS__WEBHOOK_URL in a Secret: the URLs of chat services contain a token.
  notifier:
    args: [alerts, notify]
    replicas: 0
    graceSeconds: 30
    resources: {requests: {cpu: 50m, memory: 256Mi}, limits: {memory: 512Mi}}

# Pods accept connections only at their own ports, and connect only to DNS and to these ports.
network:
  # Kafka, with Amazon MSK's ports for TLS, SCRAM and IAM; the registry; HTTPS; Cassandra, and its separate port for TLS.
  egressPorts: [9092, 9093, 9094, 9096, 9098, 8081, 443, 9042, 9142]
  # Whether the pods that use an object store may reach the cloud's metadata service, for the machine's role. With `auto`, only if
  # they have no Secret with `variables`. `true` also allows it to all pods that have settings.kafka.oauth_token_provider.
  metadataService: auto
