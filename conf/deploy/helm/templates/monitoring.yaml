{{- if (.Values.serviceMonitor).enabled }}
{{- $name := include "pistage.name" . }}
{{- $monitor := .Values.serviceMonitor }}
{{- $ports := dict "master" 8470 }}
{{- if and .Values.agent.replicas .Values.agent.healthPort }}
{{- $_ := set $ports "agent" .Values.agent.healthPort }}
{{- end }}
{{- range $role, $port := $ports }}
{{- $labels := include "pistage.labels" (list $ $role) }}
{{- $job := ternary "pistage" "pistage-agent" (eq $role "master") }}
---
# Lists each pod once, ready or not.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $role }}-metrics
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
    pistage/job: {{ $job }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $labels | nindent 4 }}
  ports: [{name: metrics, port: {{ $port }}}]
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}-{{ $role }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{ merge dict ($monitor.labels | default dict) (fromYaml $labels) | toJson }}
spec:
  jobLabel: pistage/job # alerts.yaml selects by job
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
      pistage/job: {{ $job }}
  endpoints:
    - port: metrics
      {{- with $monitor.interval }}
      interval: {{ quote . }}
      {{- end }}
      {{- if eq $role "master" }}
      scheme: https
      tlsConfig:
        serverName: masters.pistage.internal # every master's certificate has this name, but not the pod's address
        ca:
          configMap:
            name: {{ required "set serviceMonitor.caConfigMap to a ConfigMap whose key ca.crt is the output of `pistage cluster authority --pem`" $monitor.caConfigMap | quote }}
            key: ca.crt
      authorization:
        credentials: {name: {{ $monitor.tokenSecret | default (include "pistage.secret" $) | quote }}, key: token}
      {{- end }}
{{- end }}
{{- end }}
