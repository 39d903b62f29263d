# In the style of Plane: another directory, another console port, and a second container that opens the bucket for downloads.
services:
  minio:
    image: hamster-minio
    command: server /export --console-address ":9090"
    environment: {MINIO_ROOT_USER: board-key, MINIO_ROOT_PASSWORD: board-secret}
    volumes: ["store:/export"]
  setup:
    image: hamster-minio
    depends_on: [minio]
    entrypoint: >
      /bin/sh -ec "until /usr/bin/mc alias set store http://minio:9000 board-key board-secret; do sleep 0.2; done;
      /usr/bin/mc mb store/assets; /usr/bin/mc anonymous set download store/assets"
volumes: {store: {}}
