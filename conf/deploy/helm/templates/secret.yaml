{{- if not .Values.existingSecret }}
{{- $name := include "pistage.name" . }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if and (not $kept) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace (printf "data-%s-master-0" $name)) }}
{{- fail (printf "the masters have data, and the Secret %s with their cluster key is gone: put it back and name it in existingSecret, or delete their claims" $name) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "pistage.labels" (list . "master") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep # the claims are kept too, and only this key decrypts their secrets
# `helm template` cannot look up the old values. Kubernetes then refuses the new ones.
immutable: true
data: {{ $kept | default (dict "token" (randBytes 32 | sha256sum | b64enc) "cluster-key" (randBytes 32 | b64enc)) | toJson }}
{{- end }}
