apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "shop.name" . }}
  labels: {{- include "shop.labels" . | nindent 4 }}
data:
  GREETING: {{ .Values.greeting | quote }}
  index.html: |
    {{ .Values.greeting }} from {{ .Release.Name }}
---
{{- /* Generated on install and preserved across upgrades. */}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "shop.name" .) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "shop.name" . }}
  labels: {{- include "shop.labels" . | nindent 4 }}
type: Opaque
data:
  {{- if $secret }}
  password: {{ $secret.data.password }}
  {{- else }}
  password: {{ randAlphaNum 20 | b64enc }}
  {{- end }}
