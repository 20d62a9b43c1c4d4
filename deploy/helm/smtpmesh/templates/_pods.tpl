{{/* The name of the release's objects. It leaves room for the suffixes that Kubernetes adds to labels. */}}
{{- define "smtpmesh.name" -}}
{{- $name := ternary .Release.Name (printf "%s-smtpmesh" .Release.Name) (contains "smtpmesh" .Release.Name) -}}
{{- $name = regexReplaceAll "^[0-9]" $name "x${0}" -}}{{/* the name of a Service must begin with a letter */ -}}
{{- $name | replace "." "-" | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* The labels of all objects, on one line. */}}
{{- define "smtpmesh.labels" -}}
app.kubernetes.io/name: smtpmesh, app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* The labels that select the relays, and not the pods of the Job and the test. */}}
{{- define "smtpmesh.relays" -}}
{{ include "smtpmesh.labels" . }}, app.kubernetes.io/component: relay
{{- end }}

{{- define "smtpmesh.authority" -}}
{{ .Values.authority.existingSecret | default (printf "%s-authority" (include "smtpmesh.name" .)) }}
{{- end }}

{{/* What all pods have in common. */}}
{{- define "smtpmesh.pod" -}}
enableServiceLinks: false  # their variables would begin with SMTPMESH_, as the relay's own do
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "smtpmesh.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
{{- end }}
