{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "smtpmesh.name" . }}
  labels: {{ merge (printf "{%s}" (include "smtpmesh.labels" .) | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  jobLabel: app.kubernetes.io/name  # the alerts expect the job `smtpmesh`
  selector:
    matchLabels: { {{- include "smtpmesh.relays" . -}} }
  endpoints: [{port: metrics}]
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "smtpmesh.name" . }}
  labels: {{ merge (printf "{%s}" (include "smtpmesh.labels" .) | fromYaml) .Values.prometheusRule.labels | toJson }}
spec: {{- .Files.Get "files/alerts.yml" | fromYaml | toYaml | nindent 2 }}
{{- end }}
