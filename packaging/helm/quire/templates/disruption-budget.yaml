{{- if gt (int .Values.replicas) 2 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quire.labels" . | nindent 4 }}
spec:
  minAvailable: {{ add1 (div .Values.replicas 2) }}
  selector:
    matchLabels: {{- include "quire.selector" . | nindent 6 }}
{{- end }}
