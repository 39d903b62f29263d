# In the style of Huly: no variables at all, so that the applications use MinIO's default credential.
services:
  minio:
    image: hamster-minio
    command: server /data --console-address :9001 --address :9000
    volumes: ["./store:/data"]
    healthcheck: {test: [CMD, mc, ready, local]}
