{{- range $poolName, $pool := include "towline.nodePools" . | fromJson }}
{{- $name := print (include "towline.name" $) "-node-" $poolName }}
{{- $labels := printf "%s\ntowline/node-pool: %q" (include "towline.labels" (list $ "node")) $poolName }}
{{- /* A sandbox may become root under process isolation, so such a node gets no access to the bucket. */}}
{{- $bucket := ternary dict $.Values.bucket $pool.isProcess }}
{{- $secrets := append $pool.secrets (default "" $bucket.secret) }}
{{- $needsDevices := or $pool.gpus $pool.processIsolation }}
{{- $nodeLabels := list }}
{{- range $key, $value := $pool.labels }}
{{- $nodeLabels = append $nodeLabels (print $key "=" $value) }}
{{- end }}
{{- $agent := dict "pool" $pool.pool "labels" $nodeLabels "isolation_process" $pool.processIsolation "helper" "/run/towline/helper.sock" }}
{{- $helper := dict "agent_uid" $pool.uid "agent_gid" $pool.uid "devices" $pool.gpus }}
{{- if $.Values.relay.address }}
{{- $_ := set $agent "relay" $.Values.relay.address }}
{{- else }}
{{- $_ := set $agent "link_advertise" (print "$(HOST_IP):" $pool.hostPort) }}
{{- end }}
{{- if eq $pool.accel "kvm" }}
{{- $_ := set $agent "accel" "kvm" }}
{{- end }}
{{- /* By default, the kubelet evicts pods once less than 15% is free, so the node must act before that. */}}
{{- $setsMarks := or (regexMatch "(?m)^[^#\n]*(pressure_below|collect_below|collect_until)" $pool.config) (contains "__GC__" (toJson $pool.env)) }}
{{- if not $setsMarks }}
{{- $_ := merge $agent (dict "gc.pressure_below" "20%" "gc.collect_below" "25%" "gc.collect_until" "30%") }}
{{- end }}
{{- if $pool.gpus }}
{{- $_ := set $agent "gpus.devices" "auto" }}
{{- end }}
{{- $cdi := "/run/towline/cdi.yaml" }}
{{- if $pool.isProcess }}
{{- $_ := merge $agent (dict "gpus.isolation" "process" "gpus.cdi" $cdi) }}
{{- if not (regexMatch "(?m)^[^#\n]*devices\\s*=" $pool.config) }}
{{- $_ := set $agent "gpus.devices" "auto" }}
{{- end }}
{{- end }}
{{- $vmm := "/var/lib/towline/bin/cloud-hypervisor" }}
{{- if $pool.cloudHypervisor.url }}
{{- $_ := set $agent "cloud_hypervisor" $vmm }}
{{- $_ := set $helper "programs" (list $vmm "/usr/bin/qemu-system-x86_64") }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    towline/accel: {{ quote $pool.accel }}
data:
  node-agent.toml: {{ quote $pool.config }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        checksum/config: {{ sha256sum $pool.config }}
        # The node must outlive its drain guard, to hand its sandboxes over.
        cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"
    spec:
      {{- include "towline.pod" (list $ $pool) | nindent 6 }}
      affinity: {{ toJson $pool.affinity }}
      {{- if $bucket.identity }}
      serviceAccountName: {{ include "towline.name" $ }}-bucket
      {{- end }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ $pool.suspendSeconds }}
      {{- if or $pool.isProcess $pool.cloudHypervisor.url }}
      initContainers:
      {{- end }}
      {{- if $pool.isProcess }}
        - name: gpus
          {{- include "towline.image" (list $ "node") | nindent 10 }}
          {{- if $pool.installDriver }}
          securityContext:
            privileged: true
          {{- else }}
          {{- include "towline.unprivileged" 0 | nindent 10 }}
          {{- end }}
          resources: {{ toJson $pool.resources }}
          command: [sh, -c, {{ $.Files.Get "find-gpus.sh" | replace "$" "$$" | quote }}, find-gpus, /host, {{ $cdi }}]
          {{- if $pool.installDriver }}
          args: [{{ print ($.Files.Get "setup.sh") ($.Files.Get "process.sh") | replace "$" "$$" | quote }}]
          {{- end }}
          volumeMounts:
            - {name: run, mountPath: /run/towline}
            - {name: host, mountPath: /host, readOnly: true, mountPropagation: HostToContainer}
      {{- end }}
      {{- with $pool.cloudHypervisor.url }}
        - name: cloud-hypervisor
          {{- include "towline.image" (list $ "node") | nindent 10 }}
          {{- include "towline.unprivileged" 0 | nindent 10 }}
          resources: {{ toJson $pool.resources }}
          command:
            - towline-fetch
            - {{ quote . }}
            - {{ required "cloudHypervisor.url needs cloudHypervisor.sha256" $pool.cloudHypervisor.sha256 | quote }}
            - {{ $vmm }}
          env: {{ toJson $pool.env }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/towline}
      {{- end }}
      containers:
        - name: node
          {{- include "towline.image" (list $ "node") | nindent 10 }}
          {{- include "towline.probes" "/healthz" | nindent 10 }}
          securityContext:
            privileged: true
          resources: {{ toJson $pool.resources }}
          # The default is in /dev, which may be the machine's.
          terminationMessagePath: /run/termination-log
          terminationMessagePolicy: FallbackToLogsOnError
          ports:
            - {name: metrics, containerPort: 9420}
            {{- if not $.Values.relay.address }}
            - {name: link-udp, containerPort: 7443, hostPort: {{ $pool.hostPort }}, protocol: UDP}
            - {name: link-tcp, containerPort: 7443, hostPort: {{ $pool.hostPort }}, protocol: TCP}
            {{- end }}
          env:
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            {{- include "towline.nodeIdentity" (list $ "spec.nodeName") | nindent 12 }}
            {{- include "towline.settings" (list "NODE_AGENT" $agent) | indent 12 }}
            {{- include "towline.settings" (list "NODE_HELPER" $helper) | indent 12 }}
            {{- if $bucket.url }}
            {{- include "towline.bucket" (list $ "NODE_AGENT__CHECKPOINTS__BUCKET") | indent 12 }}
            {{- end }}
            {{- range $pool.env }}
            - {{ toJson . }}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/towline}
            - {name: run, mountPath: /run/towline}
            - {name: cgroups, mountPath: /sys/fs/cgroup}
            - {name: config, mountPath: /etc/towline/node-agent.toml, subPath: node-agent.toml, readOnly: true}
            - {name: bootstrap, mountPath: /run/bootstrap, readOnly: true}
            {{- if $needsDevices }}
            - {name: devices, mountPath: /dev}
            {{- end }}
            {{- if $pool.isProcess }}
            - {name: host, mountPath: /host, readOnly: true, mountPropagation: HostToContainer}
            {{- end }}
            {{- include "towline.secretMounts" $secrets | indent 12 }}
      volumes:
        - {name: data, hostPath: {path: {{ quote $pool.hostPath }}, type: DirectoryOrCreate}}
        # The helper's journal of GPUs must last as long as the machine's boot.
        - {name: run, hostPath: {path: "/run/towline-kubernetes/{{ $.Release.Namespace }}/{{ $.Release.Name }}", type: DirectoryOrCreate}}
        - {name: cgroups, hostPath: {path: /sys/fs/cgroup}}
        - {name: config, configMap: {name: {{ $name }}}}
        {{- if $needsDevices }}
        # A pod's own /dev lacks the loop and VFIO devices that appear after its start.
        - {name: devices, hostPath: {path: /dev}}
        {{- end }}
        {{- if $pool.isProcess }}
        # The GPUs' driver is on the machine.
        - {name: host, hostPath: {path: /}}
        {{- end }}
        {{- if $pool.tokenSecret }}
        - {name: bootstrap, secret: {secretName: {{ quote $pool.tokenSecret }}}}
        {{- else }}
        {{- include "towline.nodeSecret" $ | nindent 8 }}
        {{- end }}
        {{- include "towline.secretVolumes" $secrets | indent 8 }}
{{- end }}
