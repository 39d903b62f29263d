# In the style of Langfuse: a shell makes the bucket's directory and starts the server, and mc checks its health.
services:
  minio:
    image: hamster-minio
    entrypoint: sh
    command: -c 'mkdir -p /data/traces && minio server --address ":9000" --console-address ":9001" /data'
    environment: {MINIO_ROOT_USER: tracer, MINIO_ROOT_PASSWORD: tracer-secret}
    volumes: ["store:/data"]
    healthcheck: {test: [CMD, mc, ready, local]}
volumes: {store: {}}
