{{- if (.Values.maintenance).enabled }}
{{- $name := include "pistage.name" . }}
{{- $master := .Values.master }}
{{- $labels := include "pistage.labels" (list . "maintenance") }}
{{- $number := int .Values.maintenance.master }}
{{- if ge $number (int $master.replicas) }}
{{- fail "maintenance.master must be less than master.replicas: masters are numbered from 0" }}
{{- end }}
{{- $claim := printf "data-%s-master-%d" $name $number }}
{{- $found := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim }}
{{- if dig "metadata" "deletionTimestamp" "" $found }}
{{- fail (printf "the claim %s is being deleted: delete the pod that uses it, and upgrade again" $claim) }}
{{- end }}
{{- if not $found }}
# The StatefulSet creates no claims while it is stopped. It finds this one by its name.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pistage.labels" (list . "master") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec: {{- include "pistage.claim" $master.storage | nindent 2 }}
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-maintenance
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ merge (dict "pistage/settings" (toYaml $master.settings | sha256sum)) $master.podAnnotations | toJson }}
    spec:
      {{- include "pistage.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      {{- range $key, $value := $master.pod }}
      {{ $key }}: {{ toJson $value }}
      {{- end }}
      containers:
        # Only waits for `kubectl exec`. If a chart value started the restore, `helm rollback` would repeat it.
        - name: maintenance
          {{- include "pistage.container" . | nindent 10 }}
          command: [sh, -c, "trap 'exit 0' TERM; sleep 365d & wait"]
          env:
            - {name: POD, value: {{ $name }}-master-{{ $number }}}
            {{- include "pistage.masterEnv" . | nindent 12 }}
          resources: {{ toJson $master.resources }}
          volumeMounts:
            - {name: pistage-backups, mountPath: /backups}
            {{- include "pistage.masterMounts" . | nindent 12 }}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: {{ $claim }}}}
        {{- with (.Values.backup).claim }}
        - {name: pistage-backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- else }}
        - {name: pistage-backups, emptyDir: {}}
        {{- end }}
        {{- include "pistage.masterVolumes" . | nindent 8 }}
{{- end }}
