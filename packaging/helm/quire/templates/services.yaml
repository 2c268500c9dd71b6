apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels:
    {{- include "quire.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # A pod is ready only once it has reached the others.
  publishNotReadyAddresses: true
  selector: {{- include "quire.selector" . | nindent 4 }}
  ports:
    - {name: quire, port: 4001}
    - {name: raft, port: 4002, protocol: UDP}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "quire.labels" . | nindent 4 }}
spec:
  selector: {{- include "quire.selector" . | nindent 4 }}
  ports:
    - {name: quire, port: 4001}
    {{- with .Values.app.port }}
    - {name: app, port: {{ . }}}
    {{- end }}
