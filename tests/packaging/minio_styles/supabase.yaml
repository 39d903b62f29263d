# In the style of Supabase: the flag comes before the directory, and a second container creates the bucket.
services:
  minio:
    image: hamster-minio
    command: server --console-address ":9001" /data
    environment: {MINIO_ROOT_USER: file-store, MINIO_ROOT_PASSWORD: files1234}
    volumes: ["./store:/data:z"]
    healthcheck: {test: [CMD, mc, ready, local]}
  setup:
    image: hamster-minio
    depends_on: {minio: {condition: service_healthy}}
    entrypoint: /bin/sh -ec "mc alias set store http://minio:9000 file-store files1234 && mc mb --ignore-existing store/files"
