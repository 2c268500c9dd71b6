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
  {{- $prefix := print "runbook_url: " .Values.monitoring.docsUrl }}
  {{- .Files.Get "alerts.yaml" | replace "runbook_url: " $prefix | nindent 2 }}
{{- end }}
