# One node, with S3 on 127.0.0.1:9000 and the console on 127.0.0.1:9001.
# Set HAMSTER_ACCESS_KEY_ID and HAMSTER_SECRET_ACCESS_KEY, then run:
#
#   docker compose -f packaging/compose/one-node.yaml up --detach

name: hamster-one

services:
  hamster:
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
    hostname: hamster
    environment:
      HAMSTER_ACCESS_KEY_ID: ${HAMSTER_ACCESS_KEY_ID:?set it to the access key id of your choice}
      HAMSTER_SECRET_ACCESS_KEY: ${HAMSTER_SECRET_ACCESS_KEY:?set it to a secret of at least 8 characters}
      HAMSTER_BUCKET: ${HAMSTER_BUCKET:-first-bucket}
      HAMSTER_ADMIN: 0.0.0.0:9001
    ports: ["127.0.0.1:9000:9000", "127.0.0.1:9001:9001"]
    volumes: ["data:/var/lib/hamster"]

volumes:
  data:
