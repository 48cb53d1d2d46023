{{/*
`helm upgrade --reuse-values` takes the defaults of the installed chart, not those of values.yaml.
Templates must therefore work without any value that an earlier chart lacks.
*/}}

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
  {{- range $field, $key := dict "runAsUser" "user" "runAsGroup" "group" "fsGroup" "fsGroup" }}
  {{- $id := dig $key 999 ($.Values.ids | default dict) }}
  {{- if ne (toString $id) "auto" }}
  {{ $field }}: {{ int64 $id }}
  {{- end }}
  {{- end }}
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

{{/* An init container that derives the CA certificate, so that no other needs the cluster key. Takes (list ROOT RESOURCES). */}}
{{- define "pistage.authority" -}}
- name: authority
  {{- include "pistage.container" (first .) | nindent 2 }}
  command: [sh, -c, pistage cluster authority /etc/pistage/secret/cluster-key >/tmp/authority]
  resources: {{ toJson (last .) }}
  volumeMounts:
    - {name: cluster-key, mountPath: /etc/pistage/secret}
    - {name: tmp, mountPath: /tmp}
{{- end }}

{{/* A volume with one key of a Secret, with mode 0440. Takes (list SECRET KEY). */}}
{{- define "pistage.key" -}}
- name: {{ last . }}
  secret: {secretName: {{ quote (first .) }}, items: [{key: {{ last . }}, path: {{ last . }}}], defaultMode: 288}
{{- end }}

{{/* Must follow the variable POD. */}}
{{- define "pistage.masterEnv" -}}
- {name: PISTAGE_ADVERTISE, value: "https://$(POD).{{ .Release.Namespace }}.svc:8470"}
{{- range .Values.master.env }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{- define "pistage.masterMounts" -}}
- {name: data, mountPath: /var/lib/pistage}
- {name: settings, mountPath: /etc/pistage/settings}
- {name: secret, mountPath: /etc/pistage/secret}
- {name: tmp, mountPath: /tmp}
{{- range .Values.master.volumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* All but `data`. */}}
{{- define "pistage.masterVolumes" -}}
- {name: settings, configMap: {name: {{ include "pistage.name" . }}-master}}
- {name: secret, secret: {secretName: {{ include "pistage.secret" . | quote }}, defaultMode: 288}} # 0440
- {name: tmp, emptyDir: {}}
{{- range .Values.master.volumes }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* Takes (list ROOT ROLE). Kubernetes would refuse a new size only after Helm has changed other objects. */}}
{{- define "pistage.claims" -}}
{{- $storage := (get (first .).Values (last .)).storage -}}
{{- $set := printf "%s-%s" (include "pistage.name" (first .)) (last .) -}}
{{- $namespace := (first .).Release.Namespace -}}
{{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" $namespace $set) -}}
{{- $old := include "pistage.bytes" .spec.resources.requests.storage -}}
{{- $new := include "pistage.bytes" $storage.size -}}
{{- if and $old $new (ne $old $new) -}}
{{- fail (printf "%s.storage.size is %s, and a StatefulSet cannot change it: grow the claims, run `kubectl -n %s delete statefulset %s --cascade=orphan`, and upgrade again" (last $) .spec.resources.requests.storage $namespace $set) -}}
{{- end -}}
{{- end -}}
volumeClaimTemplates:
  - metadata: {name: data}
    spec: {{- include "pistage.claim" $storage | nindent 6 }}
{{- end }}

{{/* The `spec` of a claim. Takes `storage` of a role. */}}
{{- define "pistage.claim" -}}
accessModes: [ReadWriteOnce]
resources: {requests: {storage: {{ quote .size }}}}
{{- with .class }}
storageClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* A size in bytes, because Kubernetes stores 1024Gi as 1Ti. Empty for unusual units. */}}
{{- define "pistage.bytes" -}}
{{- $number := regexFind "^[0-9.]+" . -}}
{{- $units := dict "M" 1e6 "G" 1e9 "T" 1e12 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- with get $units (trimPrefix $number .) }}{{ mulf $number . }}{{ end -}}
{{- end }}
