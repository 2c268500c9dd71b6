{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "quire.labels" . | fromYaml) .Values.monitoring.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "quire.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: quire
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- merge (include "quire.labels" . | fromYaml) .Values.monitoring.labels | toYaml | nindent 4 }}
spec:
  {{- $rules := .Files.Get "alerts.yaml" | fromYaml }}
  {{- range (first $rules.groups).rules }}
  {{- $_ := set .annotations "runbook_url" (print $.Values.monitoring.docsUrl .annotations.runbook_url) }}
  {{- /* The release knows its job, so this also fires if its pods are gone, or have never been scraped. */}}
  {{- if eq .alert "QuireNoMetrics" }}
  {{- $_ := set . "expr" (printf `absent(quire_build_info{namespace="%s",job="%s-nodes"})` $.Release.Namespace $.Release.Name) }}
  {{- end }}
  {{- end }}
  {{- toYaml $rules | nindent 2 }}
{{- end }}
