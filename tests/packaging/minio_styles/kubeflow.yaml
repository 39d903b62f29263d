# In the style of Kubeflow Pipelines' pod: an ordinary user in root's group, on a volume that only its fsGroup makes writable.
services:
  minio:
    image: hamster-minio
    command: server /data
    user: "1234:0"
    x-fs-group: 1234
    environment: {MINIO_ACCESS_KEY: runs, MINIO_SECRET_KEY: runs-secret}
    volumes: ["./store:/data"]
    healthcheck: {test: [CMD, mc, ready, local]}
