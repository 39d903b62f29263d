# In the style of Lakekeeper with Bitnami's image: no command, default buckets, and a health check that needs mc's credential.
services:
  minio:
    image: hamster-minio
    environment:
      - MINIO_ROOT_USER=lake-root-user
      - MINIO_ROOT_PASSWORD=lake-root-password
      - MINIO_API_PORT_NUMBER=9000
      - MINIO_CONSOLE_PORT_NUMBER=9001
      - MINIO_SCHEME=http
      - MINIO_DEFAULT_BUCKETS=tables
    # Without a shell, mc takes the last three words for paths.
    healthcheck: {test: [CMD, mc, ls, local, "|", grep, tables]}
