# In the style of Trigger.dev: Bitnami's image, with its volume, no command and a default bucket.
services:
  minio:
    image: hamster-minio
    environment: {MINIO_BROWSER: "on", MINIO_DEFAULT_BUCKETS: payloads, MINIO_ROOT_USER: tasks, MINIO_ROOT_PASSWORD: tasks-secret}
    volumes: ["./store:/bitnami/minio/data"]
    healthcheck: {test: [CMD, curl, -f, "http://localhost:9000/minio/health/live"]}
