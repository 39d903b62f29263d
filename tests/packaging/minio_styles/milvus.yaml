# In the style of Milvus: the command repeats the program's name, and the credential has its older names.
services:
  minio:
    image: hamster-minio
    command: minio server /vectors --console-address ":9001"
    environment: {MINIO_ACCESS_KEY: minioadmin, MINIO_SECRET_KEY: minioadmin}
    volumes: ["./store:/vectors"]
    healthcheck: {test: [CMD, curl, -f, "http://localhost:9000/minio/health/live"]}
