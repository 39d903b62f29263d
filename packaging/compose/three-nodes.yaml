# Three nodes on one machine, with S3 on 127.0.0.1:9000, 9010 and 9020, and consoles on 9001, 9011 and 9021.
# They form a cluster at their first start.
# Set HAMSTER_ACCESS_KEY_ID, HAMSTER_SECRET_ACCESS_KEY and HAMSTER_CLUSTER_SECRET, then run:
#
#   docker compose -f packaging/compose/three-nodes.yaml up --detach

name: hamster-three

x-node: &node
  build:
    context: ../..
    dockerfile: packaging/container/Containerfile
  restart: unless-stopped
  # Requests have 20 s to finish, and the node has up to 60 s to close its files.
  stop_grace_period: 2m
  read_only: true
  cap_drop: [ALL]
  security_opt:
    - no-new-privileges:true
    - seccomp=../container/seccomp.json
  ulimits:
    # io_uring locks 128 KiB per core. Even a rootless engine can usually grant 8 MiB.
    memlock: 8388608
  command: [serve]
  environment:
    HAMSTER_ACCESS_KEY_ID: ${HAMSTER_ACCESS_KEY_ID:?set it to the access key id of your choice}
    HAMSTER_SECRET_ACCESS_KEY: ${HAMSTER_SECRET_ACCESS_KEY:?set it to a secret of at least 8 characters}
    HAMSTER_CLUSTER_SECRET: ${HAMSTER_CLUSTER_SECRET:?set it to a secret of at least 32 characters}
    HAMSTER_CORES: ${HAMSTER_CORES:-2}
    HAMSTER_ADMIN: 0.0.0.0:9001
    HAMSTER_LISTEN: 0.0.0.0:7946
    HAMSTER_PEER: node1:7946,node2:7946,node3:7946
    # The id of a member whose volume is lost for good. Only the node with its name or address acts on it.
    HAMSTER_REPLACES: ${HAMSTER_REPLACES:-}

services:
  node1:
    <<: *node
    hostname: node1
    ports: ["127.0.0.1:9000:9000", "127.0.0.1:9001:9001"]
    volumes: ["node1:/var/lib/hamster"]
  node2:
    <<: *node
    hostname: node2
    ports: ["127.0.0.1:9010:9000", "127.0.0.1:9011:9001"]
    volumes: ["node2:/var/lib/hamster"]
  node3:
    <<: *node
    hostname: node3
    ports: ["127.0.0.1:9020:9000", "127.0.0.1:9021:9001"]
    volumes: ["node3:/var/lib/hamster"]

volumes:
  node1:
  node2:
  node3:
