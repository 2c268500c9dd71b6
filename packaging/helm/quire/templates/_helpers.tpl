{{- define "quire.selector" -}}
app.kubernetes.io/name: quire
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quire.labels" -}}
{{ include "quire.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "quire.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "quire.secret" -}}
{{ .Values.existingSecret | default .Release.Name }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "quire.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The Raft addresses of all pods. */}}
{{- define "quire.join" -}}
{{- range $n := until (int .Values.replicas) }}
{{- if $n }},{{ end }}{{ $.Release.Name }}-{{ $n }}.{{ include "quire.domain" $ }}:4002
{{- end }}
{{- end }}
