# Three coordinators on one machine, which tolerate the loss of one:
# docker compose --file compose.ha.yaml up --detach --scale worker=2
version: "3.8"

x-coordinator: &coordinator
  image: dagmar-coordinator
  restart: unless-stopped
  command:
    - coordinator
    - --data=/data
    - --listen=0.0.0.0:7420
    - --members=c1,c2,c3
    - --store=file:///store
  healthcheck:
    test: [CMD, /usr/bin/dagmar, ls, --on, 127.0.0.1]
    interval: 2s
  depends_on:
    authority: {condition: service_completed_successfully}

services:
  # Gives all coordinators the same certificate authority, and exits.
  authority:
    image: dagmar-worker
    build: {context: ., target: worker}
    user: root
    entrypoint: [sh, -ec]
    command:
      - |
        for from in /c1 /c2 /c3; do if [ -e $$from/authority.pem ]; then break; fi; done
        [ -e $$from/authority.pem ] || dagmar coordinator init --data $$from
        for to in /c1 /c2 /c3; do
          [ -e $$to/authority.pem ] || cp $$from/authority.key $$from/authority.pem $$to
        done
        chown -R 1000:1000 /c1 /c2 /c3 /store
    volumes: ["c1:/c1", "c2:/c2", "c3:/c3", "store:/store"]

  c1:
    <<: *coordinator
    build: {context: ., target: coordinator}
    ports: ["7420:7420"]
    volumes: ["c1:/data", "store:/store"]
  c2:
    <<: *coordinator
    ports: ["7421:7420"]
    volumes: ["c2:/data", "store:/store"]
  c3:
    <<: *coordinator
    ports: ["7422:7420"]
    volumes: ["c3:/data", "store:/store"]

  # Writes a join token for the workers, enrolls the client, and exits.
  invitation:
    image: dagmar-worker
    network_mode: "service:c2"
    environment:
      DAGMAR_ADDR: 127.0.0.1
      DAGMAR_TOKEN_FILE: /coordinator/token
    entrypoint: [sh, -ec]
    command:
      - |
        umask 077
        dagmar token create worker --name workers --reuse --uses 100 --quiet >/invitation/token
        dagmar token create admin --name client --reuse --quiet | dagmar context add three c2 --token-file -
    volumes: ["c2:/coordinator:ro", "invitation:/invitation", "client:/data"]
    depends_on:
      c2: {condition: service_healthy}

  worker:
    image: dagmar-worker
    # Steps then run as `nobody`, who can read neither the worker's key nor the token.
    user: root
    restart: unless-stopped
    command: [worker, --data, /data, --join, "c1,c2,c3", --token-file, /invitation/token]
    # Only for other containers of this network, such as Prometheus.
    environment: {DAGMAR_METRICS_LISTEN: "0.0.0.0:7430"}
    expose: ["7430"]
    volumes: [/data, "invitation:/invitation:ro"]
    depends_on:
      invitation: {condition: service_completed_successfully}

  # The CLI: PROJECT=~/reports docker compose --file compose.ha.yaml run --rm client run report.yaml
  client:
    image: dagmar-worker
    profiles: [client]
    environment: {DAGMAR_ADDR: "c1,c2,c3"}
    working_dir: /project
    volumes: ["client:/data", "${PROJECT:-.}:/project"]

volumes:
  c1:
  c2:
  c3:
  store:
  invitation:
  client:
