# A master, and an agent that uses this machine's engine. From the root of a checkout:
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
      PISTAGE_TOKEN: &token "${PISTAGE_TOKEN:?set it to a long random text}"
    ports: ["127.0.0.1:8470:8470"]
    volumes: ["master:/var/lib/pistage"]
    restart: unless-stopped
    stop_grace_period: 60s

  agent:
    image: pistage # which `master` builds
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
