# In the style of Argo Workflows' pod: no volume, the variables that Kubernetes sets for a Service with the name minio, and a hook
# that makes directories while the server starts.
services:
  minio:
    image: hamster-minio
    entrypoint: [minio, server, --console-address, ":9001", /data]
    environment: {MINIO_ACCESS_KEY: flows, MINIO_SECRET_KEY: flows-secret, MINIO_PORT: "tcp://10.96.0.9:9000", MINIO_SERVICE_HOST: 10.96.0.9}
    post_start:
      - command: [mkdir, -p, /data/artifacts, /data/logs]
    healthcheck: {test: [CMD, curl, -f, "http://localhost:9000/minio/health/ready"]}
