# Three nodes on one machine that invite each other; see guides/containers.md. A token is needed only at the first start.
# No command here creates a database, so a node that has lost its volume cannot begin empty. compose.create.yaml does.

x-node: &node
  image: ${PACKMASTER_IMAGE:-packmaster}
  restart: unless-stopped
  # A master hands over first.
  stop_grace_period: 30s
  networks: [cluster]
  read_only: true
  tmpfs: ["/run/packmaster:uid=2972,gid=2972,mode=755"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # In place of the image's question, so that `condition: service_healthy` of an application waits for a node that serves it.
  healthcheck:
    test: [CMD, packmaster, ctl, probe, ready, --timeout, 3s]
    interval: 5s
    timeout: 5s
    retries: 2
    start_period: 10m
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}

services:
  n1:
    <<: *node
    command: join --data /var/lib/packmaster --host 0.0.0.0 --advertise n1
    environment: {PACKMASTER_TOKEN: "${TOKEN:-}"}
    ports: ["127.0.0.1:${N1_PORT:-2972}:2972"]
    volumes: ["n1:/var/lib/packmaster"]
  n2:
    <<: *node
    command: join --data /var/lib/packmaster --host 0.0.0.0 --advertise n2
    environment: {PACKMASTER_TOKEN: "${TOKEN:-}"}
    ports: ["127.0.0.1:${N2_PORT:-2973}:2972"]
    volumes: ["n2:/var/lib/packmaster"]
  n3:
    <<: *node
    command: join --data /var/lib/packmaster --host 0.0.0.0 --advertise n3
    environment: {PACKMASTER_TOKEN: "${TOKEN:-}"}
    ports: ["127.0.0.1:${N3_PORT:-2974}:2972"]
    volumes: ["n3:/var/lib/packmaster"]

networks:
  cluster:

volumes:
  n1:
  n2:
  n3:
