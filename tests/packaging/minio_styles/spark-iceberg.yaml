# In the style of Spark with Iceberg: a bucket's name is part of the host name, and a second container resets and opens it.
services:
  minio:
    image: hamster-minio
    command: [server, /data, --console-address, ":9001"]
    environment: [MINIO_ROOT_USER=admin, MINIO_ROOT_PASSWORD=spark-secret, MINIO_DOMAIN=minio]
    networks: {default: {aliases: [tables.minio]}}
  setup:
    image: hamster-minio
    depends_on: [minio]
    entrypoint: >
      /bin/sh -c "until /usr/bin/mc alias set store http://minio:9000 admin spark-secret; do sleep 0.2; done;
      /usr/bin/mc rm -r --force store/tables; /usr/bin/mc mb store/tables && /usr/bin/mc anonymous set public store/tables"
