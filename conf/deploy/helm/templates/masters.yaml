{{- $name := include "pistage.name" . }}
{{- $master := .Values.master }}
{{- $labels := include "pistage.labels" (list . "master") }}
{{- $running := dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-master" $name)) }}
{{- if gt (int $running) (int $master.replicas) }}
{{- fail "fewer masters may have no majority: first `pistage cluster remove` the last ones, and `kubectl scale` them away" }}
{{- end }}
{{- $own := dict "data_dir" "/var/lib/pistage/master" "listen" ":8470" "tls" "on" "rejoin" true }}
{{- $_ := set $own "peers" (include "pistage.masters" . | fromJsonArray) }}
{{- $_ := set $own "token_file" "/etc/pistage/secret/token" }}
{{- $_ := set $own "cluster_key_file" "/etc/pistage/secret/cluster-key" }}
{{- if and .Values.ingress.host (not $master.settings.public_url) }}
{{- $_ := set $own "public_url" (printf "https://%s" .Values.ingress.host) }}
{{- end }}
{{- /* For offline commands, which default to master 0. Each of the chart's pods overrides it with PISTAGE_ADVERTISE. */}}
{{- if not (hasKey ($master.settings | default dict) "advertise") }}
{{- $_ := set $own "advertise" (first $own.peers) }}
{{- end }}
{{- $settings := include "pistage.settings" (list "master" $master.settings $own) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-master
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
data:
  master.yaml: | {{- $settings | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-master
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ if (.Values.maintenance).enabled }}0{{ else }}{{ $master.replicas }}{{ end }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel # no master is ready until it has reached the others
  minReadySeconds: 3
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  {{- include "pistage.claims" (list . "master") | nindent 2 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ merge (dict "pistage/settings" (sha256sum $settings)) $master.podAnnotations | toJson }}
    spec:
      {{- include "pistage.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      {{- if not $master.pod.affinity }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- $labels | nindent 20 }}
      {{- end }}
      {{- range $key, $value := $master.pod }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      containers:
        - name: master
          {{- include "pistage.container" . | nindent 10 }}
          args: [serve, --role, master, --config, /etc/pistage/settings/master.yaml]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            {{- include "pistage.masterEnv" . | nindent 12 }}
          ports: [{name: https, containerPort: 8470}]
          resources: {{ toJson $master.resources }}
          # A master checks all of its state before it listens.
          # Verifying and migrating a large state can take hours, and a restart would begin again.
          startupProbe: {httpGet: {path: /livez, port: https, scheme: HTTPS}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 43200}
          livenessProbe: {httpGet: {path: /livez, port: https, scheme: HTTPS}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: https, scheme: HTTPS}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 5}
          volumeMounts: {{- include "pistage.masterMounts" . | nindent 12 }}
      volumes: {{- include "pistage.masterVolumes" . | nindent 8 }}
{{- range until (int $master.replicas) }}
---
# Gives each master a stable address. A replaced pod's address would linger in DNS caches.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-master-{{ . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-master-{{ . }}}
  publishNotReadyAddresses: true
  ports: [{name: https, port: 8470, appProtocol: https}]
{{- end }}
{{- if gt (int $master.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}-master
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- end }}
