{{- if not .Values.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace .Release.Name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quire.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, too, and can't be opened with another key.
    helm.sh/resource-policy: keep
data:
{{- if $existing }}
  {{- toYaml $existing.data | nindent 2 }}
{{- else }}
  {{- $password := randAlphaNum 32 }}
  {{- $admin := dict "username" "admin" "password" $password "perms" (list "all") }}
  {{- $everyone := dict "username" "*" "perms" (list "ready" "status") }}
  cluster.key: {{ randBytes 32 | quote }}
  users.json: {{ list $admin $everyone | toJson | b64enc | quote }}
  admin: {{ print "admin:" $password | b64enc | quote }}
{{- end }}
{{- end }}
