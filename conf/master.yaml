# pistage serve --role master --config conf/master.yaml
# Every setting is also an environment variable (PISTAGE_LISTEN=...) and an option (--listen ...).
# See docs/reference/configuration.md.

# Directory for the Raft log, the state, logs and artifacts. Each master needs its own.
data_dir: ./data/master

# One port serves the API, agents and other masters. Addresses other than loopback require a token.
listen: 127.0.0.1:8470

# All masters of the cluster, including this one. Default: a single master.
# peers: [http://10.0.0.1:8470, http://10.0.0.2:8470, http://10.0.0.3:8470]
# bootstrap_expect: 3

# URL at which other masters and agents reach this master. Default: derived from listen.
# advertise: http://10.0.0.1:8470

# Masters elect a new leader after one to two times this duration without contact to the leader.
election_timeout: 600ms

# A master that lags by more Raft log entries than this receives a snapshot.
log_entries_kept: 10000

# File that contains the cluster token. Alternatively, set PISTAGE_TOKEN.
# token_file: /etc/pistage/token

# The key that encrypts secrets, from `pistage cluster key FILE`. Same on every master; never give it to agents.
# cluster_key_file: /etc/pistage/cluster-key

# The agents' heartbeat interval, and how long an agent may be out of contact before it stops its tasks.
heartbeat: 2s
# lease: 5m

# Below this much free space, new logs and runs are rejected.
disk_free_min: 256Mi

# Maximum size of a run's logs.
run_log_max: 1Gi

# Number of masters that must store logs before they are acknowledged. With 2, logs survive the loss of any one master.
log_replicas: 2

# Image for steps that do not name one. By default, such steps run on agents without containers. Same on every master.
# default_image: alpine:3

# Script languages and their images. These are the built-in defaults; omitted keys keep them. Same on every master.
# languages:
#   python: {image: "python:3.12-slim", command: [python3, -u], endings: [.py, .pyw], installer: pip}
#   node: {image: "node:22-slim", command: [node], endings: [.js, .mjs, .cjs], installer: npm}
#   sh: {image: "alpine:3", command: [sh], endings: [.sh]}
#   bash: {image: "bash:5", command: [bash], endings: [.bash]}

# Private address ranges that notifications may be sent to. Same on every master.
# notice_allow: [10.0.0.0/8, fd00::/8]
