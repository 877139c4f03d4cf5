{{- $name := print (include "towline.name" .) "-drain-controller" }}
{{- $labels := include "towline.labels" (list . "drain-controller") }}
{{- $guards := dict }}
{{- range $poolName, $pool := include "towline.nodePools" . | fromJson }}
{{- $_ := set $guards $poolName (include "towline.guard" (list $ $pool) | fromYaml) }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
data:
  guards.json: {{ toJson $guards | quote }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  # An old controller would give a new node's pod an old guard.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ toJson $guards | sha256sum }}
    spec:
      {{- include "towline.pod" (list . .Values.members) | nindent 6 }}
      serviceAccountName: {{ $name }}
      containers:
        - name: controller
          {{- include "towline.image" (list . "node") | nindent 10 }}
          {{- include "towline.unprivileged" 990 | nindent 10 }}
          command:
            - towline-node-agent
            - drain-controller
            - app.kubernetes.io/name=towline,app.kubernetes.io/instance={{ .Release.Name }}
            - /etc/towline/guards.json
          resources:
            requests: {cpu: 10m, memory: 64Mi}
          volumeMounts:
            - {name: config, mountPath: /etc/towline, readOnly: true}
      volumes:
        - {name: config, configMap: {name: {{ $name }}}}
{{- range $component, $verbs := dict "drain-controller" (list "list" "create" "delete") "drain-guard" (list "get") }}
{{- $account := print (include "towline.name" $) "-" $component }}
{{- $metadata := dict "name" $account "labels" (include "towline.labels" (list $ $component) | fromYaml) | toJson }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: {{ toJson $verbs }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ quote $.Release.Namespace }}}
{{- end }}
