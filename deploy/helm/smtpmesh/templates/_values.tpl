{{/* The value at a dotted path as JSON, in the key `value`. That key is missing if the value is not set. */}}
{{- define "smtpmesh.find" -}}
{{- $found := dict "value" .values }}
{{- range splitList "." .path }}
  {{- if and (kindIs "map" $found.value) (hasKey $found.value .) }}
    {{- $found = dict "value" (get $found.value .) }}
  {{- else }}
    {{- $found = dict }}
  {{- end }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/* Moves the values of files/spellings.yaml to where the templates read them. Every template begins with this. */}}
{{- define "smtpmesh.respell" -}}
{{- $values := .Values }}
{{- $spellings := .Files.Get "files/spellings.yaml" | fromYaml }}
{{- range $path, $advice := $spellings.refused }}
  {{- if (include "smtpmesh.find" (dict "values" $values "path" $path) | fromJson).value }}
    {{- fail (printf "%s is not supported: %s" $path $advice) }}
  {{- end }}
{{- end }}
{{- /* The paths are visited in alphabetical order, so metrics.serviceMonitor is moved before its keys are. */}}
{{- range $path, $target := $spellings.taken }}
  {{- $found := include "smtpmesh.find" (dict "values" $values "path" $path) | fromJson }}
  {{- if or $found.value (kindIs "bool" $found.value) (kindIs "float64" $found.value) }}
    {{- $parent := $values }}
    {{- range initial (splitList "." $target) }}
      {{- if not (get $parent .) }}{{ $_ := set $parent . dict }}{{ end }}
      {{- $parent = get $parent . }}
    {{- end }}
    {{- $key := last (splitList "." $target) }}
    {{- if kindIs "map" $found.value }}
      {{- $_ := set $parent $key (mergeOverwrite (get $parent $key | default dict) $found.value) }}
    {{- else }}
      {{- $_ := set $parent $key $found.value }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and (not (kindIs "invalid" $values.terminationGracePeriodSeconds)) (lt (int $values.terminationGracePeriodSeconds) 150) }}
  {{- fail "terminationGracePeriodSeconds must be at least 150: a pod needs that long to hand its mail over and to await the replies of smart hosts, or mail may be sent twice. An idle pod stops within seconds anyway" }}
{{- end }}
{{- if and (eq (toString ($values.persistence).enabled) "false") (not $values.queue.postgresql.url) }}
  {{- fail "persistence.enabled=false would lose waiting mail; for pods without volumes, set queue.postgresql.url" }}
{{- end }}
{{- end }}

{{/* Fails if `section` has a key that is not among `known`. `place` names the section in the message. */}}
{{- define "smtpmesh.checkKeys" -}}
{{- range $key, $_ := .section }}
  {{- if not (has $key $.known) }}
    {{- $meant := list }}
    {{- range $.known }}
      {{- if or (eq . (snakecase $key)) (hasPrefix . $key) }}{{ $meant = append $meant . }}{{ end }}
    {{- end }}
    {{- $advice := ternary (printf "the keys are %s" (join ", " $.known)) (printf "did you mean %s?" (join " or " $meant)) (empty $meant) }}
    {{- fail (printf "%s.%s is unknown; %s" $.place $key $advice) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The keys of the map `from` that `keys` lists and that are set, as YAML. */}}
{{- define "smtpmesh.pass" -}}
{{- range .keys }}
{{- $value := get $.from . }}
{{- if or $value (kindIs "bool" $value) }}
{{ . }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}
