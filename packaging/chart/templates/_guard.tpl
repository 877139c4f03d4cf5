{{/* The pod of a drain guard, which the drain controller completes for each node. Takes (list $ POOL). */}}
{{- define "towline.guard" -}}
{{- $root := first . }}
{{- $pool := deepCopy (last .) }}
{{- /* Like a DaemonSet's pod, a guard stays on a machine that has a problem. It tolerates no cordon. */}}
{{- range list "not-ready" "unreachable" "disk-pressure" "memory-pressure" "pid-pressure" }}
{{- $_ := set $pool "tolerations" (append $pool.tolerations (dict "key" (print "node.kubernetes.io/" .) "operator" "Exists")) }}
{{- end -}}
apiVersion: v1
kind: Pod
metadata:
  labels: {{- include "towline.labels" (list $root "drain-guard") | nindent 4 }}
  annotations:
    # To an autoscaler, a machine that is full of sandboxes looks empty.
    cluster-autoscaler.kubernetes.io/safe-to-evict: "false"
    karpenter.sh/do-not-disrupt: "true"
spec:
  {{- include "towline.pod" (list $root $pool) | nindent 2 }}
  serviceAccountName: {{ include "towline.name" $root }}-drain-guard
  terminationGracePeriodSeconds: {{ $pool.drainSeconds }}
  containers:
    - name: guard
      {{- include "towline.image" (list $root "node") | nindent 6 }}
      {{- include "towline.unprivileged" (int $pool.uid) | nindent 6 }}
      args: [drain-guard, "$(NODE_POD)", {{ quote $pool.drainSeconds }}]
      resources:
        requests: {cpu: 1m, memory: 32Mi}
      env:
        - name: NODE_POD
          valueFrom: {fieldRef: {fieldPath: "metadata.annotations['towline/node-pod']"}}
        {{- include "towline.nodeIdentity" (list $root "spec.nodeName") | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /var/lib/towline, readOnly: true}
  volumes:
    - {name: data, hostPath: {path: {{ quote $pool.hostPath }}, type: DirectoryOrCreate}}
{{- end }}
