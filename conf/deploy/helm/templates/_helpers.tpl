{{/* The name of the client Service, and the prefix of all other names. */}}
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

{{/* The URLs of the masters, as a JSON list. */}}
{{- define "pistage.masters" -}}
{{- $urls := list -}}
{{- range until (int .Values.master.replicas) -}}
{{- $urls = append $urls (printf "https://%s-master-%d.%s.svc:8470" (include "pistage.name" $) . $.Release.Namespace) -}}
{{- end -}}
{{- toJson $urls -}}
{{- end }}

{{/* A configuration file. Takes (list ROLE USER_SETTINGS CHART_SETTINGS). */}}
{{- define "pistage.settings" -}}
{{- range $key, $_ := last . -}}
{{- if hasKey (index $ 1) $key }}{{ fail (printf "%s.settings.%s is set by the chart: leave it out" (first $) $key) }}{{ end -}}
{{- end -}}
{{- toYaml (last .) }}
{{ with index . 1 }}{{ toYaml . }}{{ end -}}
{{- end }}

{{/* Common pod `spec` fields, as restricted Pod Security requires. Takes ROOT. */}}
{{- define "pistage.pod" -}}
enableServiceLinks: false # their PISTAGE_ variables would collide with settings
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsNonRoot: true
  runAsUser: 999 # the image's user `pistage`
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
