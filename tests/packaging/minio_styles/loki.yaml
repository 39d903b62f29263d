# In the style of Loki: a script makes two directories, there is no console address, and the metrics are public.
services:
  minio:
    image: hamster-minio
    entrypoint:
      - sh
      - -euc
      - |
        mkdir -p /data/chunks && \
        mkdir -p /data/rules && \
        minio server /data
    environment: [MINIO_ROOT_USER=logs, MINIO_ROOT_PASSWORD=logs-secret, MINIO_PROMETHEUS_AUTH_TYPE=public, MINIO_UPDATE=off]
    volumes: ["./store:/data"]
    healthcheck: {test: [CMD, curl, -f, "http://localhost:9000/minio/health/live"]}
