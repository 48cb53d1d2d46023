# A team's server, as `pistage cluster init --install` sets it up. See docs/operations/deployment.md.
name: pistage-team

x-service: &service
  image: ${PISTAGE_IMAGE:-pistage}
  pull_policy: never
  network_mode: host # so that addresses and ports mean the same as with systemd
  volumes:
    - config:/etc/pistage
    - master:/var/lib/pistage
    - agent:/var/lib/pistage/agent
    - &socket ${PISTAGE_SOCKET:-/var/run/docker.sock}:/var/run/docker.sock

services:
  files:
    <<: *service
    entrypoint: [pistage, cluster, init, --install, --phase, files]
    command: &options ${PISTAGE_INIT:?set it to options of cluster init, such as --master ci.example.org}

  master:
    <<: *service
    depends_on: {files: {condition: service_completed_successfully}}
    # Unlike `user`, this keeps the right to listen on a port below 1024.
    entrypoint: >-
      setpriv --reuid pistage --regid pistage --clear-groups --no-new-privs
      --inh-caps +net_bind_service --ambient-caps +net_bind_service pistage
    command: [serve, --role, master, --config, /etc/pistage/master.yaml]
    environment: {HOME: /nonexistent}
    volumes: ["config:/etc/pistage:ro", "master:/var/lib/pistage"]
    restart: unless-stopped
    stop_grace_period: 60s

  setup:
    <<: *service
    depends_on: [master]
    entrypoint:
      - sh
      - -c
      - |
        # Exit code 4 means that the master answers, but the cluster token is retired.
        timeout 300 sh -c 'until pistage cluster status --config /etc/pistage/client.yaml || [ $$? = 4 ]; do sleep 1; done' >/dev/null 2>&1
        exec pistage cluster init --install --phase cluster "$$@"
      - setup
    command: *options

  agent:
    <<: *service
    depends_on: {setup: {condition: service_completed_successfully}}
    command: [serve, --role, agent, --config, /etc/pistage/agent.yaml]
    volumes: ["config:/etc/pistage:ro", "agent:/var/lib/pistage/agent", *socket]
    restart: unless-stopped
    stop_grace_period: 90s

volumes:
  config:
  master:
  agent:
