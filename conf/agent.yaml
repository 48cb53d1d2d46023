# pistage serve --role agent --config conf/agent.yaml
# Every setting is also an environment variable (PISTAGE_MASTERS=...) and an option (--masters ...).
# See docs/reference/configuration.md.

# Directory for the agent's ID and its journal of running tasks.
data_dir: ./data/agent

# URLs of the masters. One reachable master is enough.
masters:
  - http://127.0.0.1:8470

# File that contains the cluster token. Alternatively, set PISTAGE_TOKEN.
# token_file: /etc/pistage/token

# docker: Docker containers. oci: containers with runc, without a daemon. kubernetes: pods.
# sandbox: processes in namespaces. host: plain processes.
runtime: docker

# Address of Docker or Podman. Default: DOCKER_HOST, the Docker context, or a usual socket.
# engine: unix:///var/run/docker.sock

# Runtime oci: allow outbound connections, and choose an unused subnet for containers.
# oci_outbound: true
# oci_subnet: 10.213.0.0/20
# Run tasks without features that the machine lacks, such as limits, instead of leaving them to other agents.
# oci_best_effort: false

# Labels that tasks can request, in addition to os, arch, host, gpu and gpu_vendor.
labels: {}

# How long the agent waits for running tasks after SIGTERM. A second signal stops it immediately.
# drain_timeout: 30s

# Host directories that tasks may mount.
bind_paths: []

# For scripts: local interpreters (python, node, sh and bash are detected), and package sources. A source is an index, or
# a directory of wheels or `npm pack` tarballs.
# languages:
#   ruby: {command: [ruby]}
#   python: {packages: /srv/wheels}
#   node: {index: "http://npm.example.org/"}
