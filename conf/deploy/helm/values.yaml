# See docs/operations/helm.md.

# Required. Push a release's image to your registry, or build your own:
#   scripts/binary && docker build -t registry.example.org/pistage:0.8.0 -f conf/deploy/Dockerfile .
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# An existing Secret with the keys `token` and `cluster-key`. By default, the first install generates one.
existingSecret: ""

# IDs for the chart's own pods. 999 is the image's user `pistage`. `auto` lets the namespace assign the ID.
ids: {user: 999, group: 999, fsGroup: 999}

master:
  replicas: 3 # 1, 3 or 5
  # Master settings. The chart sets the data directory, addresses, TLS, token and cluster key.
  settings:
    election_timeout: 2s
  storage: {size: 20Gi, class: ""} # needs fast fsync
  resources: {requests: {cpu: 250m, memory: 256Mi}}
  env: []
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  # Extra fields for the pod's `spec`, such as nodeSelector, tolerations, affinity or priorityClassName.
  pod: {}

agent:
  replicas: 1 # 0 for none
  # Namespace for task pods (default: RELEASE_NAMESPACE-tasks). Must differ from the masters' namespace.
  namespace: ""
  createNamespace: true
  healthPort: 8471 # for probes and metrics; 0 for none
  # Agent settings. The chart sets the data directory, runtime, namespace, masters and token.
  settings:
    drain_timeout: 0s # pods keep running, and the agent reattaches after a restart
    # For `build` steps and `docker: true`. Either permission makes the namespace of tasks admit privileged pods.
    # allow_build: true
    # allow_docker: true
    # kubernetes_security: baseline
  # Lets tasks run built images that were not pushed.
  scratchRegistry:
    name: "" # HOST/PATH in a private registry
    secret: "" # a Secret in the release's namespace whose key `login` is USER:PASSWORD
  # Template for task pods (kubernetes_template), with the keys `pod` and `labels`.
  template: {}
  storage: {size: 40Gi, class: ""}
  resources: {requests: {cpu: 250m, memory: 256Mi}}
  env: []
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  pod: {}

backup:
  claim: "" # an existing PersistentVolumeClaim for the backups; no CronJob if empty
  schedule: "30 1 * * *"
  timeZone: Etc/UTC
  keep: 14 # number of backups
  deadlineSeconds: 43200
  tokenSecret: "" # a Secret whose key `token` is a cluster administrator's token (default: the cluster token)
  resources: {}
  podAnnotations: {}
  pod: {}

# Stops masters, agents and backups, and starts a pod with one master's volumes, for a restore or recovery.
maintenance:
  enabled: false
  master: 0

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  caConfigMap: "" # required: a ConfigMap whose key `ca.crt` is the output of `pistage cluster authority --pem`
  tokenSecret: "" # a Secret whose key `token` is from `pistage token create --scope metrics` (default: the cluster token)
  interval: "" # default: that of Prometheus
  labels: {} # to match the serviceMonitorSelector of Prometheus

service:
  type: ClusterIP
  annotations: {}

ingress:
  host: "" # no Ingress if empty
  className: ""
  tlsSecret: "" # certificate for the host (default: the controller's certificate)
  # Configures ingress-nginx for TLS to the masters, WebSockets and idle streams.
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-body-size: 40m
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "3600"
