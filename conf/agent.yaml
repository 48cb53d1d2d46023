# pistage serve --role agent --config conf/agent.yaml
# Every key can also be given as an environment variable (PISTAGE_MASTERS=...) or as a flag (--masters ...).

# Where the agent's id and the journal of what it runs live.
data_dir: ./data/agent

# Masters to talk to; one that answers is enough.
masters:
  - http://127.0.0.1:8470

# The cluster token, by file; the environment variable PISTAGE_TOKEN does as well.
# token_file: /etc/pistage/token

# docker: containers on a Docker-compatible engine. oci: containers without an engine, by runc. kubernetes: pods of a
# cluster. sandbox: processes in namespaces. host: plain processes.
runtime: docker

# The engine's socket; DOCKER_HOST or unix:///var/run/docker.sock unless set.
# engine: unix:///var/run/docker.sock

# With oci: whether containers reach servers outside their networks, and their addresses, which nothing else may have.
# oci_outbound: true
# oci_subnet: 10.213.0.0/20
# Whether a task runs without what the machine cannot give, such as limits, instead of going to another agent.
# oci_best_effort: false

# Labels that tasks may ask for, beside os, arch, host, and gpu and gpu_vendor where there are GPUs.
labels: {}

# After SIGTERM the agent takes no more work and waits this long for what it has; a second signal ends that.
# drain_timeout: 30s

# Directories of this host that tasks may mount. None unless listed.
bind_paths: []

# For scripts: interpreters of the machine's own, where no image brings one (python, node, sh and bash are found by
# themselves), and where requirements come from: an index, or a directory of wheels or of what `npm pack` makes.
# languages:
#   ruby: {command: [ruby]}
#   python: {packages: /srv/wheels}
#   node: {index: "http://npm.example.org/"}
