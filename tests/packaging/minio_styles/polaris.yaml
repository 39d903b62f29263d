# In the style of Polaris: the health check accepts any answer, and a second container creates the bucket without a retry.
services:
  minio:
    image: hamster-minio
    command: [server, /data, --console-address, ":9001"]
    environment: {MINIO_ROOT_USER: catalog_root, MINIO_ROOT_PASSWORD: c4t4logs}
    healthcheck: {test: [CMD, curl, "http://127.0.0.1:9000/minio/health/live"]}
  setup:
    image: hamster-minio
    depends_on: {minio: {condition: service_healthy}}
    entrypoint: /bin/sh
    command: [-ec, "mc alias set store http://minio:9000 catalog_root c4t4logs; mc mb store/tables; mc ls store"]
