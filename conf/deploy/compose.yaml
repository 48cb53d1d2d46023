# A master, and an agent that uses the host's Docker. Run from the root of a clone:
#   scripts/binary
#   export PISTAGE_TOKEN=$(openssl rand -hex 32)
#   docker compose -f conf/deploy/compose.yaml up -d
name: pistage

services:
  master:
    build: {context: ../.., dockerfile: conf/deploy/Dockerfile}
    image: pistage
    pull_policy: never
    command: [serve, --role, master]
    user: pistage
    environment:
      PISTAGE_LISTEN: 0.0.0.0:8470
      PISTAGE_ADVERTISE: http://master:8470
      PISTAGE_TOKEN: &token "${PISTAGE_TOKEN:?set it to a long random string}"
    ports: ["127.0.0.1:8470:8470"]
    volumes: ["master:/var/lib/pistage"]
    restart: unless-stopped
    stop_grace_period: 60s

  agent:
    image: pistage # built by the service `master`
    pull_policy: never
    depends_on: [master]
    command: [serve, --role, agent]
    environment:
      PISTAGE_MASTERS: http://master:8470
      PISTAGE_NAME: agent-1
      PISTAGE_TOKEN: *token
    volumes: ["agent:/var/lib/pistage", "/var/run/docker.sock:/var/run/docker.sock"]
    restart: unless-stopped
    stop_grace_period: 90s

volumes:
  master:
  agent:
