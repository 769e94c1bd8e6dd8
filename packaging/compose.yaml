# Three nodes on one machine, e.g. to try a cluster in containers. Before the first start:
#
#   swarmmq cluster prepare --hosts node-1,node-2,node-3 --out prepared
#
# Then `docker compose up -d`, and for a client `docker compose run --rm client status`. A
# client on this machine uses `--servers localhost:7420`, and reaches only node 1.
x-node: &node
  image: swarmmq:latest
  # A node exits with 0 when Docker stops, so `on-failure` would not start it again.
  restart: unless-stopped
  stop_grace_period: 30s
  # Only their owner and root can read the prepared directories.
  user: "0"

services:
  node-1:
    <<: *node
    hostname: node-1
    volumes: ["./prepared/node-1:/etc/swarmmq:ro", "data-1:/var/lib/swarmmq"]
    ports: ["127.0.0.1:7420:7420", "7423:7423"]
  node-2:
    <<: *node
    hostname: node-2
    volumes: ["./prepared/node-2:/etc/swarmmq:ro", "data-2:/var/lib/swarmmq"]
  node-3:
    <<: *node
    hostname: node-3
    volumes: ["./prepared/node-3:/etc/swarmmq:ro", "data-3:/var/lib/swarmmq"]
  client:
    image: swarmmq:latest
    profiles: [client]
    user: "0"
    environment:
      SWARMMQ_SERVERS: node-1:7420,node-2:7420,node-3:7420
      SWARMMQ_KEYRING: /client.keyring
    volumes: ["./prepared/operator/client.keyring:/client.keyring:ro"]
  # For clients of Amazon SQS: `docker compose up -d sqs`. docs/operate/containers.md fills ./sqs.
  sqs:
    image: swarmmq:latest
    profiles: [sqs]
    restart: unless-stopped
    stop_grace_period: 30s
    user: "0"
    command:
      - sqs
      - --listen=0.0.0.0:9324
      - --servers=node-1:7420,node-2:7420,node-3:7420
      - --credentials=/sqs/keys.toml
      - --certificate=/sqs/tls.crt
      - --certificate-key=/sqs/tls.key
    volumes: ["./sqs:/sqs:ro"]
    ports: ["127.0.0.1:9324:9324"]

volumes:
  data-1:
  data-2:
  data-3:
