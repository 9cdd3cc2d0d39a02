# Three nodes on one machine; see guides/containers.md. They need the image, and certificates:
#
#   packmaster cert init shop
#   for node in n1 n2 n3; do packmaster cert node $node; done
#   sudo chown -R 2972:2972 certs/node-*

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
    hostname: n1
    command: node --config /etc/packmaster/packmaster.toml --set node=n1
    ports: ["127.0.0.1:${N1_PORT:-2972}:2972"]
    volumes:
      - n1:/var/lib/packmaster
      - ./packmaster.toml:/etc/packmaster/packmaster.toml:ro
      - ./certs/node-n1:/etc/packmaster/tls:ro
  n2:
    <<: *node
    hostname: n2
    command: node --config /etc/packmaster/packmaster.toml --set node=n2
    ports: ["127.0.0.1:${N2_PORT:-2973}:2972"]
    volumes:
      - n2:/var/lib/packmaster
      - ./packmaster.toml:/etc/packmaster/packmaster.toml:ro
      - ./certs/node-n2:/etc/packmaster/tls:ro
  n3:
    <<: *node
    hostname: n3
    command: node --config /etc/packmaster/packmaster.toml --set node=n3
    ports: ["127.0.0.1:${N3_PORT:-2974}:2972"]
    volumes:
      - n3:/var/lib/packmaster
      - ./packmaster.toml:/etc/packmaster/packmaster.toml:ro
      - ./certs/node-n3:/etc/packmaster/tls:ro

networks:
  cluster:

volumes:
  n1:
  n2:
  n3:
