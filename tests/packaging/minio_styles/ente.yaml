# In the style of Ente: other ports, a generated credential, and a hook in which `mc mb` makes plain directories after the start.
services:
  minio:
    image: hamster-minio
    command: server /data --address ":3200" --console-address ":3201"
    environment: {MINIO_ROOT_USER: photo-user-x+7/Q, MINIO_ROOT_PASSWORD: Zm9v/YmFy+cXV4}
    volumes: ["store:/data"]
    post_start:
      - command: >
          sh -ec 'until mc alias set store http://minio:3200 photo-user-x+7/Q Zm9v/YmFy+cXV4; do sleep 0.2; done;
          cd /data; mc mb -p hot-photos; mc mb -p cold-photos'
volumes: {store: {}}
