{{- if (.Values.backup).claim }}
{{- $name := include "pistage.name" . }}
{{- $backup := .Values.backup }}
{{- $labels := include "pistage.labels" (list . "backup") }}
{{- $resources := $backup.resources | default dict }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  namespace: {{ quote .Release.Namespace }}
  labels: {{- $labels | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "30 1 * * *" | quote }}
  timeZone: {{ $backup.timeZone | default "Etc/UTC" | quote }}
  suspend: {{ (.Values.maintenance).enabled | default false }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: {{ $backup.deadlineSeconds | default 43200 | int }} # a stuck Job would block all later ones
      template:
        metadata:
          labels: {{- $labels | nindent 12 }}
          annotations: {{ $backup.podAnnotations | default dict | toJson }}
        spec:
          {{- include "pistage.pod" . | nindent 10 }}
          automountServiceAccountToken: false
          restartPolicy: Never
          {{- range $key, $value := $backup.pod }}
          {{ $key }}: {{ toJson $value }}
          {{- end }}
          initContainers: {{- include "pistage.authority" (list . $resources) | nindent 12 }}
          containers:
            - name: backup
              {{- include "pistage.container" . | nindent 14 }}
              # Old backups are deleted only after a complete new one. Their names sort by time.
              command:
                - sh
                - -ec
                - |
                  pistage cluster backup /backups
                  set -- /backups/????-??-??T??????.???Z
                  while [ $# -gt {{ $backup.keep | default 14 | int }} ]; do rm -rf "$1"; shift; done
              env:
                - {name: PISTAGE_SERVER, value: {{ include "pistage.masters" . | fromJsonArray | join "," | quote }}}
                - {name: PISTAGE_TOKEN_FILE, value: /etc/pistage/secret/token}
                - {name: PISTAGE_TLS_CA, value: /tmp/authority}
              resources: {{ toJson $resources }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: token, mountPath: /etc/pistage/secret}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote $backup.claim }}}}
            {{- include "pistage.key" (list ($backup.tokenSecret | default (include "pistage.secret" .)) "token") | nindent 12 }}
            {{- include "pistage.key" (list (include "pistage.secret" .) "cluster-key") | nindent 12 }}
            - {name: tmp, emptyDir: {}}
{{- else if ne ((.Values.backup).schedule | default "30 1 * * *") "30 1 * * *" }}
{{- fail "backup.schedule is set, but no backup would be taken: set backup.claim to an existing PersistentVolumeClaim" }}
{{- end }}
