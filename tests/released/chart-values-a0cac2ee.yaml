# Recorded with: git show COMMIT:conf/deploy/helm/values.yaml
# docs/helm.md says how to use these.

# No image is published. Build one, push it, and name it here:
#   docker build -t registry.example.org/pistage:0.3.0 -f conf/deploy/Dockerfile .
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# A Secret of your own with the keys `token` and `cluster-key`. Unless set, the first install makes one.
existingSecret: ""

master:
  replicas: 3 # 1, 3 or 5
  # Keys of a master's configuration. The chart sets its directory, addresses, TLS, token and cluster key.
  settings:
    election_timeout: 2s
    lease: 60s # a restart of the agent's pod, or of a single master's, should fit into it
  storage: {size: 20Gi, class: ""} # with fast syncs
  resources: {requests: {cpu: 250m, memory: 256Mi}}
  env: []
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  # More of the pod's `spec`, such as nodeSelector, tolerations, affinity or priorityClassName.
  pod: {}

agent:
  replicas: 1 # 0 for none
  # Where the pods of tasks run; RELEASE_NAMESPACE-tasks unless set. Never the namespace of the masters.
  namespace: ""
  createNamespace: true
  # Keys of an agent's configuration. The chart sets its directory, runtime, namespace, masters and token.
  settings:
    drain_timeout: 0s # pods run on, and the next agent adopts them
  # The file of kubernetes_template: `pod` and `labels`.
  template: {}
  storage: {size: 40Gi, class: ""}
  resources: {requests: {cpu: 250m, memory: 256Mi}}
  env: []
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  pod: {}

service:
  type: ClusterIP
  annotations: {}

ingress:
  host: "" # none unless set
  className: ""
  tlsSecret: "" # the certificate for the host; the controller's own unless set
  # The masters speak TLS, hold WebSockets, and send streams that rest. These tell ingress-nginx so.
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-body-size: 40m
    nginx.ingress.kubernetes.io/proxy-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-request-buffering: "off"
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
    nginx.ingress.kubernetes.io/proxy-send-timeout: "3600"
