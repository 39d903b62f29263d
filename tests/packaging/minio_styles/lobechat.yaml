# In the style of LobeChat: a shell runs the server in the background, waits for it with curl, and creates the bucket with mc.
services:
  minio:
    image: hamster-minio
    entrypoint: >
      /bin/sh -c "minio server /etc/minio/data --address ':9000' --console-address ':9001' & server=$$!;
      until curl -s http://localhost:9000/minio/health/live; do sleep 0.2; done;
      mc alias set store http://localhost:9000 $$MINIO_ROOT_USER $$MINIO_ROOT_PASSWORD;
      mc mb store/$$MINIO_CHAT_BUCKET; wait $$server"
    environment:
      - MINIO_ROOT_USER=CHAT_USER
      - MINIO_ROOT_PASSWORD=CHAT_PASSWORD
      - MINIO_API_CORS_ALLOW_ORIGIN=*
      - MINIO_CHAT_BUCKET=chat
      - MINIO_PORT=9000
    volumes: ["./store:/etc/minio/data"]
