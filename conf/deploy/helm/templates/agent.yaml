{{- $name := include "pistage.name" . }}
{{- $agent := .Values.agent }}
{{- $labels := include "pistage.labels" (list . "agent") }}
{{- $tasks := $agent.namespace | default (printf "%s-tasks" .Release.Namespace) }}
{{- if eq $tasks .Release.Namespace }}
{{- fail "agent.namespace must not be that of the masters: anyone who can create pods there can read the cluster key" }}
{{- end }}
{{- if $agent.replicas }}
{{- $own := dict "data_dir" "/var/lib/pistage/agent" "runtime" "kubernetes" "kubernetes_namespace" $tasks }}
{{- $_ := set $own "masters" (include "pistage.masters" . | fromJsonArray) }}
{{- $_ := set $own "token_file" "/etc/pistage/secret/token" }}
{{- $_ := set $own "tls_ca" "/tmp/authority" }}
{{- $_ := set $own "kubernetes_template" "/etc/pistage/settings/template.yaml" }}
{{- with $agent.healthPort }}
{{- $_ := set $own "health_listen" (printf ":%d" (int .)) }}
{{- end }}
{{- $scratch := $agent.scratchRegistry | default dict }}
{{- with $scratch.name }}
{{- $_ := set $own "kubernetes_scratch_registry" . }}
{{- $_ := set $own "kubernetes_scratch_login_file" "/etc/pistage/scratch/login" }}
{{- end }}
{{- $settings := include "pistage.settings" (list "agent" $agent.settings $own) }}
{{- $security := $agent.settings.kubernetes_security | default "restricted" }}
{{- if has "true" (toStrings (list $agent.settings.allow_build $agent.settings.allow_docker)) }}
{{- if eq $security "restricted" }}
{{- fail "allow_build and allow_docker need privileged pods: set agent.settings.kubernetes_security to baseline" }}
{{- end }}
{{- $security = "privileged" }}
{{- end }}
{{- if $agent.createNamespace }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ quote $tasks }}
  labels:
    {{- $labels | nindent 4 }}
    pod-security.kubernetes.io/enforce: {{ quote $security }}
  annotations:
    helm.sh/resource-policy: keep # may contain claims, Secrets and quotas that the chart does not own
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-agent
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-agent
  namespace: {{ quote $tasks }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [create, delete, get, list, watch]}
  - {apiGroups: [""], resources: [pods/exec], verbs: [create, get]}
  - {apiGroups: [""], resources: [events], verbs: [list]}
  - {apiGroups: [""], resources: [resourcequotas], verbs: [list]}
  - {apiGroups: [""], resources: [limitranges], verbs: [list]}
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [create, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [create, delete, list]}
  - {apiGroups: [batch], resources: [jobs], verbs: [create, delete, get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-agent
  namespace: {{ quote $tasks }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-agent}
subjects: [{kind: ServiceAccount, name: {{ $name }}-agent, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-agent
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
data:
  agent.yaml: | {{- $settings | nindent 4 }}
  template.yaml: | {{- toYaml $agent.template | nindent 4 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-agent
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ if (.Values.maintenance).enabled }}0{{ else }}{{ $agent.replicas }}{{ end }}
  serviceName: {{ $name }}-agent
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  {{- include "pistage.claims" (list . "agent") | nindent 2 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ merge (dict "pistage/settings" (print $settings (toYaml $agent.template) | sha256sum)) $agent.podAnnotations | toJson }}
    spec:
      {{- include "pistage.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-agent
      {{- range $key, $value := $agent.pod }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      initContainers: {{- include "pistage.authority" (list . $agent.resources) | nindent 8 }}
      containers:
        - name: agent
          {{- include "pistage.container" . | nindent 10 }}
          args: [serve, --role, agent, --config, /etc/pistage/settings/agent.yaml]
          env: {{ toJson $agent.env }}
          resources: {{ toJson $agent.resources }}
          {{- with $agent.healthPort }}
          ports: [{name: health, containerPort: {{ . }}}]
          startupProbe: {httpGet: {path: /livez, port: health}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 300}
          livenessProbe: {httpGet: {path: /livez, port: health}, periodSeconds: 10, timeoutSeconds: 10, failureThreshold: 6}
          readinessProbe: {httpGet: {path: /readyz, port: health}, periodSeconds: 2, timeoutSeconds: 10, failureThreshold: 5}
          {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/pistage}
            - {name: settings, mountPath: /etc/pistage/settings}
            - {name: token, mountPath: /etc/pistage/secret}
            - {name: tmp, mountPath: /tmp}
            {{- if $scratch.name }}
            - {name: login, mountPath: /etc/pistage/scratch}
            {{- end }}
            {{- range $agent.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - {name: settings, configMap: {name: {{ $name }}-agent}}
        {{- range list "token" "cluster-key" }}
        {{- include "pistage.key" (list (include "pistage.secret" $) .) | nindent 8 }}
        {{- end }}
        - {name: tmp, emptyDir: {}}
        {{- if $scratch.name }}
        {{- $secret := required "set agent.scratchRegistry.secret to a Secret with the key `login`" $scratch.secret }}
        {{- include "pistage.key" (list $secret "login") | nindent 8 }}
        {{- end }}
        {{- range $agent.volumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
