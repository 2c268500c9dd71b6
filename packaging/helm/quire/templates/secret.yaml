{{- if not .Values.existingSecret }}
{{- $name := .Release.Name }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
{{- if $existing }}
{{- /* Version 0.2.0 had the Secret in its manifest, so an upgrade would delete it without the annotation. */}}
{{- if ne (dig "metadata" "annotations" "helm.sh/resource-policy" "" $existing) "keep" }}
{{- fail (printf "the Secret %s exists. If it has this cluster's key, run `kubectl annotate secret %s helm.sh/resource-policy=keep`; otherwise choose another release name, or set existingSecret" $name $name) }}
{{- end }}
{{- else }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "quire.labels" . | nindent 4 }}
  annotations:
    # A hook isn't part of a revision, so a rollback can't restore a revoked key or old users.
    helm.sh/hook: pre-install,pre-upgrade
    # The volumes outlive the release, too, and can't be opened with another key.
    helm.sh/resource-policy: keep
data:
  {{- $password := randAlphaNum 32 }}
  {{- $admin := dict "username" "admin" "password" $password "perms" (list "all") }}
  {{- $everyone := dict "username" "*" "perms" (list "ready" "status") }}
  cluster.key: {{ randBytes 32 | quote }}
  users.json: {{ list $admin $everyone | toJson | b64enc | quote }}
  admin: {{ print "admin:" $password | b64enc | quote }}
{{- end }}
{{- end }}
