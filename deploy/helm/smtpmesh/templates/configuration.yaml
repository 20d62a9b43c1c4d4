{{- $name := include "smtpmesh.name" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: { {{- include "smtpmesh.labels" . -}} }
data:
  node.toml: |
    {{- include "smtpmesh.node.toml" . | nindent 4 }}
  cluster.toml: |
    {{- include "smtpmesh.cluster.toml" . | trim | nindent 4 }}
{{- $passwords := dict }}
{{- range $provider, $_ := .Values.providers }}
{{- with .password }}{{ $_ := set $passwords $provider (b64enc .) }}{{ end }}
{{- end }}
{{- with $passwords }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-providers
  labels: { {{- include "smtpmesh.labels" $ -}} }
data: {{- toYaml . | nindent 2 }}
{{- end }}
