# A cluster on one machine: docker compose up --detach --scale worker=2
version: "3.8"

x-local-client: &local-client
  image: dagmar-worker
  network_mode: "service:coordinator"
  environment:
    DAGMAR_ADDR: 127.0.0.1
    DAGMAR_TOKEN_FILE: /coordinator/token

services:
  coordinator:
    image: dagmar-coordinator
    build: {context: ., target: coordinator}
    restart: unless-stopped
    ports: ["7420:7420"]
    volumes: ["coordinator:/data"]
    healthcheck:
      test: [CMD, /usr/bin/dagmar, ls, --on, 127.0.0.1]
      interval: 2s

  # Writes a join token for the workers, and exits.
  invitation:
    <<: *local-client
    # The first service with this image builds it; otherwise Compose would try to pull it.
    build: {context: ., target: worker}
    entrypoint: [sh, -c]
    command: ["umask 077 && dagmar token create worker --name workers --reuse --uses 100 --quiet >/invitation/token"]
    volumes: ["coordinator:/coordinator:ro", "invitation:/invitation"]
    depends_on:
      coordinator: {condition: service_healthy}

  worker:
    image: dagmar-worker
    # Steps then run as `nobody`, who can read neither the worker's key nor the token.
    user: root
    restart: unless-stopped
    command: [worker, --data, /data, --join, coordinator, --token-file, /invitation/token]
    # Only for other containers of this network, such as Prometheus.
    environment: {DAGMAR_METRICS_LISTEN: "0.0.0.0:7430"}
    expose: ["7430"]
    volumes: [/data, "invitation:/invitation:ro"]
    depends_on:
      invitation: {condition: service_completed_successfully}

  # The CLI: PROJECT=~/reports docker compose run --rm client run report.yaml
  client:
    <<: *local-client
    profiles: [client]
    working_dir: /project
    volumes: ["coordinator:/coordinator:ro", "${PROJECT:-.}:/project"]

volumes:
  coordinator:
  invitation:
