# Three nodes that form a cluster, and an app on the first one: docs/guides/install.md.
name: quire

x-image: &image
  image: quire
  pull_policy: never

x-node: &node
  <<: *image
  restart: unless-stopped
  depends_on:
    key:
      condition: service_completed_successfully
  environment: &settings
    QUIRE_CLUSTER_KEY: /etc/quire/cluster.key
    QUIRE_BOOTSTRAP_EXPECT: "3"
    QUIRE_ARCHIVE_STOP_S: "20"
    QUIRE_JOIN: node1:4002,node2:4002,node3:4002
  healthcheck:
    test: [CMD, curl, --fail, --silent, --show-error, "http://localhost:4001/readyz"]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 30s
  # A node that is stopped copies its WALs into the databases first, and the last one completes an archive.
  stop_grace_period: 30s

services:
  # Makes the cluster's key at the first start. All services use the image that is built for this one: engines refuse to
  # build the same name several times at once.
  key:
    image: quire
    build:
      context: ../..
      dockerfile: packaging/container/Containerfile
    entrypoint: [sh, -c]
    command: ["umask 077; test -s cluster.key || head -c 32 /dev/urandom > cluster.key"]
    working_dir: /etc/quire
    volumes: ["key:/etc/quire"]

  # HTTP is open to everyone who reaches it, so only this machine does.
  node1:
    <<: *node
    command: [node, --node-id, "1", --http-adv-addr, "node1:4001", --raft-adv-addr, "node1:4002"]
    volumes: ["key:/etc/quire:ro", "node1:/var/lib/quire"]
    ports: ["127.0.0.1:4001:4001"]

  node2:
    <<: *node
    command: [node, --node-id, "2", --http-adv-addr, "node2:4001", --raft-adv-addr, "node2:4002"]
    volumes: ["key:/etc/quire:ro", "node2:/var/lib/quire"]
    ports: ["127.0.0.1:4003:4001"]

  node3:
    <<: *node
    command: [node, --node-id, "3", --http-adv-addr, "node3:4001", --raft-adv-addr, "node3:4002"]
    volumes: ["key:/etc/quire:ro", "node3:/var/lib/quire"]
    ports: ["127.0.0.1:4005:4001"]

  # An example: put your app here. It shares the volume of a node and is in the group 990, as any user.
  app:
    <<: *image
    user: "1000:990"
    init: true
    restart: unless-stopped
    depends_on:
      node1:
        condition: service_healthy
    volumes: ["node1:/var/lib/quire"]
    entrypoint: [sh, -c]
    command:
      - |
        while sleep 1; do
          sqlite3 <<'END'
        .load /usr/lib/quire/libquire_vfs
        .open file:/var/lib/quire/db/app.db?vfs=quire
        .timeout 10000
        CREATE TABLE IF NOT EXISTS visits(at);
        INSERT INTO visits VALUES(datetime());
        SELECT count(*) || ' visits' FROM visits;
        END
        done

volumes:
  key:
  node1:
  node2:
  node3:
