# kfs with one Kafka broker, on one machine. server/docs/containers.md has the commands.
name: kfs

services:
  # This broker has no TLS and no login, so it publishes no port. The host's users can still reach the container.
  kafka:
    image: apache/kafka:4.1.0
    restart: unless-stopped
    environment:
      KAFKA_NODE_ID: "1"
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://localhost:9093
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@localhost:9093
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    volumes:
      - kafka:/var/lib/kafka/data

  server:
    image: localhost/kfs
    command: kfs-server run
    depends_on: [kafka]
    restart: unless-stopped
    # The server writes a checkpoint before it exits.
    stop_grace_period: 5m
    cap_drop: [ALL]
    # A core dump would contain the cluster key.
    ulimits: { core: 0 }
    environment:
      KFS_BROKERS: kafka:9092
    volumes:
      - server:/var/lib/kfs-server

  # For `docker compose run`. The volume keeps the login.
  client:
    image: localhost/kfs
    profiles: [client]
    volumes:
      - client:/var/lib/kfs

  # Mounts the files of the client's login on ./mnt/files of the host.
  mount:
    image: localhost/kfs
    profiles: [mount]
    command: kfs-mount -f -o allow_other,idmap=user /mnt/files
    depends_on: [server]
    restart: unless-stopped
    # Unmounting waits up to twice 60 s for unsent changes.
    stop_grace_period: 150s
    devices: [/dev/fuse]
    cap_add: [SYS_ADMIN]
    security_opt: ["apparmor=unconfined"]
    # The mount looks up its callers in /proc.
    pid: host
    volumes:
      - client:/var/lib/kfs
      - ./mnt:/mnt:rshared

volumes:
  kafka:
  server:
  client:
