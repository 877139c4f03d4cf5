{{- range $role, $keys := dict "members" (list "member" "operator") "nodes" (list "node") }}
{{- if not (get $.Values.bootstrap (print $role "Secret")) }}
{{- $name := print (include "towline.name" $) "-" $role }}
{{- $existing := lookup "v1" "Secret" $.Release.Namespace $name }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "towline.labels" (list $ "bootstrap") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  {{- range $keys }}
  {{ . }}: {{ dig "data" . (randAlphaNum 48 | b64enc) $existing | quote }}
  {{- end }}
{{- end }}
{{- end }}
