# Kafka, a schema registry, Cassandra and fluvial's services in containers.
#
#   docker compose -f docker/compose.yaml up -d                                  one broker, one node
#   docker compose -f docker/compose.yaml --env-file docker/three.env up -d      three of each
#
# With your own declaration in docker/declarations/energy.py: DECLARATIONS=energy docker compose …   (docs/deployment.md)
#
# Addresses on this machine: Kafka localhost:9092 (9094, 9096), the registry http://localhost:8081/apis/ccompat/v7, Cassandra
# localhost:9042. These are the defaults of `fluvial`, except for FLUVIAL_REGISTRY__URL.
name: fluvial

x-kafka: &kafka
  image: apache/kafka:4.4.0
  restart: unless-stopped
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "/opt/kafka/bin/kafka-broker-api-versions.sh", "--bootstrap-server", "localhost:19092"]
    interval: 10s
    timeout: 10s
    retries: 12
    start_period: 20s

x-kafka-environment: &kafka-environment
  CLUSTER_ID: UIeCrUPMvJy7JrRWjvn2QA
  KAFKA_PROCESS_ROLES: broker,controller
  KAFKA_CONTROLLER_QUORUM_VOTERS: ${KAFKA_VOTERS:-1@kafka-1:9093}
  KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
  KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: INTERNAL:PLAINTEXT,EXTERNAL:PLAINTEXT,CONTROLLER:PLAINTEXT
  KAFKA_LISTENERS: INTERNAL://:19092,EXTERNAL://:9092,CONTROLLER://:9093
  KAFKA_LOG_DIRS: /var/lib/kafka/data
  KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
  KAFKA_DEFAULT_REPLICATION_FACTOR: ${REPLICAS:-1}
  KAFKA_MIN_INSYNC_REPLICAS: ${MIN_INSYNC_REPLICAS:-1}
  KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: ${REPLICAS:-1}
  KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS: "4"
  KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: ${REPLICAS:-1}
  KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: ${MIN_INSYNC_REPLICAS:-1}
  KAFKA_TRANSACTION_STATE_LOG_NUM_PARTITIONS: "4"
  KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: ${REPLICAS:-1}
  KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: ${MIN_INSYNC_REPLICAS:-1}
  KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: "0"
  KAFKA_HEAP_OPTS: -Xms256m -Xmx768m

x-cassandra: &cassandra
  image: cassandra:5.0.9
  restart: unless-stopped
  stop_grace_period: 60s
  environment:
    CASSANDRA_CLUSTER_NAME: fluvial
    CASSANDRA_SEEDS: cassandra-1
    MAX_HEAP_SIZE: 1G
    HEAP_NEWSIZE: 256M
    # As in `fluvial up`: a write is on disk before it is acknowledged, and occupies a thread until then. Cassandra refuses the
    # period of the image's own configuration with that mode. Automatic snapshots of dropped tables would keep erased rows.
    JVM_EXTRA_OPTS: >-
      -Dcassandra.config.allow_system_properties=true
      -Dcassandra.settings.commitlog_sync=group
      -Dcassandra.settings.commitlog_sync_group_window=5ms
      -Dcassandra.settings.commitlog_sync_period=0ms
      -Dcassandra.settings.concurrent_writes=128
      -Dcassandra.settings.auto_snapshot=false
  healthcheck:
    test: ["CMD", "cqlsh", "-e", "SELECT release_version FROM system.local"]
    interval: 10s
    timeout: 10s
    retries: 30
    start_period: 60s

x-fluvial: &fluvial
  image: fluvial:0.6.0
  pull_policy: never # `init` builds it
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  restart: unless-stopped
  stop_grace_period: 90s
  volumes:
    - &declarations ${DECLARATIONS_DIR:-./declarations}:/declarations:ro
    - views:/home/fluvial/views
    - storage:/home/fluvial/storage
  healthcheck: &ready
    test: [CMD-SHELL, "is-ready http://127.0.0.1:$$FLUVIAL_WATCH__PORT"]
    interval: 10s
    timeout: 10s
    start_period: 60s
  environment: &environment
    PYTHONPATH: /declarations
    FLUVIAL_WORKER__DECLARATIONS: ${DECLARATIONS:-}
    FLUVIAL_CASSANDRA__BULK_LOAD: 1
    FLUVIAL_WORKER__SHIPPED: ${SHIPPED:-auto}
    # An existing deployment keeps its tasks until the next `apply`, or for good if this is empty.
    FLUVIAL_WORKER__PARALLELISM: ${PARALLELISM-2}
    FLUVIAL_WORKER__VIEW_CACHE_DIR: views # on a disk: /tmp would count as memory
    FLUVIAL_STORAGE__URL: /home/fluvial/storage
    FLUVIAL_KAFKA__BROKERS: ${KAFKA_BROKERS:-kafka-1:19092}
    FLUVIAL_REGISTRY__URL: http://registry:8080/apis/ccompat/v7
    FLUVIAL_CASSANDRA__CONTACT_POINTS: ${CASSANDRA_HOSTS:-cassandra-1}
    FLUVIAL_LOG_FORMAT: json
    FLUVIAL_WATCH__HOST: 0.0.0.0
    FLUVIAL_WATCH__PORT: 9464
    FLUVIAL_GATEWAY__HTTP_URL: http://0.0.0.0:8070
    FLUVIAL_GATEWAY__GRPC_TARGET: 0.0.0.0:8071
    FLUVIAL_GATEWAY__KEYS_FILE: keys/gateway.json
    FLUVIAL_GATEWAY__PSEUDONYM_KEYS: keys/pseudonyms.keys
    FLUVIAL_GATEWAY__MQTT_BIRTHS: mqtt/births.ndjson
    FLUVIAL_GATEWAY__MQTT_SUBSCRIPTIONS: mqtt/subscriptions.json
    FLUVIAL_API__URL: http://0.0.0.0:8080
    FLUVIAL_API__KEYS_FILE: keys/gateway.json

services:
  kafka-1:
    <<: *kafka
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: "1"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka-1:19092,EXTERNAL://localhost:9092
    ports: ["127.0.0.1:9092:9092"]
    volumes: ["kafka-1:/var/lib/kafka/data"]

  kafka-2:
    <<: *kafka
    profiles: [three]
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: "2"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka-2:19092,EXTERNAL://localhost:9094
    ports: ["127.0.0.1:9094:9092"]
    volumes: ["kafka-2:/var/lib/kafka/data"]

  kafka-3:
    <<: *kafka
    profiles: [three]
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: "3"
      KAFKA_ADVERTISED_LISTENERS: INTERNAL://kafka-3:19092,EXTERNAL://localhost:9096
    ports: ["127.0.0.1:9096:9092"]
    volumes: ["kafka-3:/var/lib/kafka/data"]

  registry:
    image: apicurio/apicurio-registry:3.3.3
    restart: unless-stopped
    depends_on:
      kafka-1: {condition: service_healthy}
    environment:
      APICURIO_STORAGE_KIND: kafkasql
      APICURIO_KAFKASQL_BOOTSTRAP_SERVERS: ${KAFKA_BROKERS:-kafka-1:19092}
      JAVA_OPTS_APPEND: -Xmx320m
    ports: ["127.0.0.1:8081:8080"]
    healthcheck:
      # Only uses bash, as the image may lack curl.
      test:
        - CMD
        - bash
        - -c
        - exec 3<>/dev/tcp/localhost/9000 && printf 'GET /health/ready HTTP/1.0\r\n\r\n' >&3 && grep -q ' 200 ' <&3
      interval: 5s
      timeout: 5s
      retries: 24
      start_period: 30s

  cassandra-1:
    <<: *cassandra
    ports: ["127.0.0.1:9042:9042"]
    volumes: ["cassandra-1:/var/lib/cassandra"]

  # Nodes join one after the other.
  cassandra-2:
    <<: *cassandra
    profiles: [three]
    depends_on:
      cassandra-1: {condition: service_healthy}
    volumes: ["cassandra-2:/var/lib/cassandra"]

  cassandra-3:
    <<: *cassandra
    profiles: [three]
    depends_on:
      cassandra-2: {condition: service_healthy}
    volumes: ["cassandra-3:/var/lib/cassandra"]

  init:
    <<: *fluvial
    # Only here: builds of one tag would run in parallel, and collide.
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args:
        BASE_IMAGE: ${BASE_IMAGE:-python:3.14-slim}
    healthcheck: {disable: true}
    restart: on-failure
    command: [init]
    # Other commands run here too. `erase` and `apply` need both the storage and the pseudonym keys.
    volumes: [*declarations, "keys:/home/fluvial/keys:ro", "views:/home/fluvial/views", "storage:/home/fluvial/storage"]
    depends_on:
      kafka-1: {condition: service_healthy}
      kafka-2: {condition: service_healthy, required: false}
      kafka-3: {condition: service_healthy, required: false}
      registry: {condition: service_healthy}
      cassandra-1: {condition: service_healthy}
      cassandra-2: {condition: service_healthy, required: false}
      cassandra-3: {condition: service_healthy, required: false}

  worker:
    <<: *fluvial
    command: [worker]
    deploy:
      replicas: ${WORKERS:-2}
    depends_on: &after-init
      init: {condition: service_completed_successfully}

  sink:
    <<: *fluvial
    command: [sink]
    depends_on: *after-init

  # Gateway and API need keys: docker compose -f docker/compose.yaml run --rm gateway keys add plant-7 --publish iot.readings --prefix plant-7/
  # Run `import` and `feed` in the same way, so that they use the same pseudonym keys.
  gateway:
    <<: *fluvial
    command: [gateway]
    depends_on: *after-init
    healthcheck: {<<: *ready, test: [CMD-SHELL, is-ready $$FLUVIAL_GATEWAY__HTTP_URL]}
    volumes: [*declarations, "keys:/home/fluvial/keys", "mqtt:/home/fluvial/mqtt"]
    ports: ["127.0.0.1:8070:8070", "127.0.0.1:8071:8071"]

  # The page: http://localhost:8080, with a key of `… run --rm api keys add analysts --read all-views`.
  api:
    <<: *fluvial
    command: [api]
    depends_on: *after-init
    healthcheck: {<<: *ready, test: [CMD-SHELL, is-ready $$FLUVIAL_API__URL]}
    volumes: [*declarations, "keys:/home/fluvial/keys", "views:/home/fluvial/views", "storage:/home/fluvial/storage:ro"]
    ports: ["127.0.0.1:8080:8080"]

  # `docker compose --profile copy up`: for declared topics of other systems.
  copier:
    <<: *fluvial
    profiles: [copy]
    command: [copier]
    depends_on: *after-init
    volumes: [*declarations, "keys:/home/fluvial/keys:ro", "views:/home/fluvial/views", "storage:/home/fluvial/storage"]

  # `WEBHOOK_URL=https://… docker compose --profile notify up`: posts every change of an alert on data there.
  notifier:
    <<: *fluvial
    profiles: [notify]
    command: [alerts, notify]
    environment: # every user of the machine can read a command line
      <<: *environment
      FLUVIAL_ALERTS__WEBHOOK_URL: ${WEBHOOK_URL:-}
      FLUVIAL_ALERTS__WEBHOOK_SECRET: # from your environment, if it is set
    depends_on: *after-init

  # `docker compose --profile watch up`: alerts at http://localhost:9090/alerts, a dashboard at http://localhost:3000.
  prometheus:
    image: prom/prometheus:v3.7.3
    profiles: [watch]
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=15d]
    depends_on: *after-init
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]

  grafana:
    image: grafana/grafana:12.3.0
    profiles: [watch]
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/fluvial.json
    depends_on: [prometheus]
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana/dashboards:ro
      - grafana:/var/lib/grafana

volumes:
  keys:
  mqtt:
  storage:
  views:
  kafka-1:
  kafka-2:
  kafka-3:
  cassandra-1:
  cassandra-2:
  cassandra-3:
  prometheus:
  grafana:
