{{/* The name of the Service for clients, with which all other names begin. */}}
{{- define "pistage.name" -}}
{{- $name := ternary .Release.Name (printf "%s-pistage" .Release.Name) (contains "pistage" .Release.Name) -}}
{{- if gt (len $name) 45 }}{{ fail (printf "%s is over 45 characters: give the release a shorter name" $name) }}{{ end -}}
{{- $name -}}
{{- end }}

{{- define "pistage.secret" -}}
{{ .Values.existingSecret | default (include "pistage.name" .) }}
{{- end }}

{{/* Takes (list ROOT ROLE). */}}
{{- define "pistage.labels" -}}
app.kubernetes.io/name: pistage
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The URLs of the masters, as a list in JSON. */}}
{{- define "pistage.masters" -}}
{{- $urls := list -}}
{{- range until (int .Values.master.replicas) -}}
{{- $urls = append $urls (printf "https://%s-master-%d.%s.svc:8470" (include "pistage.name" $) . $.Release.Namespace) -}}
{{- end -}}
{{- toJson $urls -}}
{{- end }}

{{/* A configuration file. Takes (list ROLE SETTINGS_OF_THE_USER THOSE_OF_THE_CHART). */}}
{{- define "pistage.settings" -}}
{{- range $key, $_ := last . -}}
{{- if hasKey (index $ 1) $key }}{{ fail (printf "%s.settings.%s is set by the chart: leave it out" (first $) $key) }}{{ end -}}
{{- end -}}
{{- toYaml (last .) }}
{{ with index . 1 }}{{ toYaml . }}{{ end -}}
{{- end }}

{{/* What the `spec` of every pod has, as restricted Pod Security demands. Takes ROOT. */}}
{{- define "pistage.pod" -}}
enableServiceLinks: false # their variables would begin with PISTAGE_, as settings do
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: 999 # `pistage` of the image
  runAsGroup: 999
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "pistage.container" -}}
image: {{ required "set image: `scripts/binary && docker build -t IMAGE -f conf/deploy/Dockerfile .` builds it" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Takes `storage` of a role. */}}
{{- define "pistage.claims" -}}
volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ quote .size }}}}
      {{- with .class }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}
