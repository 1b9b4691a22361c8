# Adds SQL over the MySQL protocol at localhost:3306, with an API key as the password. Outside of loopback, and so in a
# container, it needs TLS. The API then serves https://localhost:8080.
#
#   TLS_DIR=/path/to/folder docker compose -f docker/compose.yaml -f docker/mysql.yaml up -d
#
# The folder has cert.pem and key.pem, readable by the user 10001.
services:
  api:
    environment:
      FLUVIAL_API__URL: https://0.0.0.0:8080
      FLUVIAL_API__MYSQL_URL: mysql://0.0.0.0:3306
      FLUVIAL_API__TLS_CERT: /tls/cert.pem
      FLUVIAL_API__TLS_KEY: /tls/key.pem
    volumes: ["${TLS_DIR:?set it to a folder with cert.pem and key.pem}:/tls:ro"]
    ports: ["127.0.0.1:3306:3306"]
