{{- /* Refuses values that values.schema.json cannot judge, or not with a useful message. */}}
{{- if not .Values.image }}
{{- fail "image is not set, and Firn publishes none: build it with deploy/kubernetes/Dockerfile, push it to your registry, and add --set image=NAME" }}
{{- end }}
{{- if and .Values.groupSnapshots (not .Values.snapshots) }}
{{- fail "groupSnapshots needs the snapshotter: also set snapshots=true" }}
{{- end }}
{{- $keeper := (.Values.keeper).enabled | default false | ternary "keeper" "node" }}
{{- if dig $keeper "limits" "memory" "" (.Values.resources | default dict) }}
{{- fail (printf "remove resources.%s.limits.memory: pods' writes pass through that container, and would hang at its limit" $keeper) }}
{{- end }}

{{- $servers := .Values.servers | default dict }}
{{- if $servers.enabled }}
{{- if not (and $servers.data .Values.console) }}
{{- fail "the defaults of servers and console are missing: use --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
{{- $count := len $servers.nodes }}
{{- if eq $count 0 }}
{{- fail "servers.nodes is empty: name three or more nodes of `kubectl get nodes` whose disks are to hold the data, as in --set 'servers.nodes={a,b,c}'" }}
{{- end }}
{{- if eq $count 2 }}
{{- fail "servers.nodes has two nodes, and two servers have no majority when one fails: name three or more, or one for a trial" }}
{{- end }}
{{- $replicas := (.Values.parameters).replicas | default 3 | int }}
{{- if lt $count $replicas }}
{{- fail (printf "volumes have %d replicas, but servers.nodes has only %d: name more nodes, or lower parameters.replicas" $replicas $count) }}
{{- end }}
{{- range $node, $_ := $servers.devices }}
{{- if not (has $node $servers.nodes) }}
{{- fail (printf "servers.devices names %s, which is not in servers.nodes: add it there, or correct the name" $node) }}
{{- end }}
{{- end }}
{{- if .Values.nodeCredentials }}
{{- fail "remove nodeCredentials: with servers.enabled, each node gets its certificate by itself" }}
{{- end }}
{{- /* `helm template` sees no cluster. At an upgrade, a dead node may be missing. */}}
{{- if and .Release.IsInstall (lookup "v1" "Namespace" "" "kube-system") }}
{{- range $servers.nodes }}
{{- if not (lookup "v1" "Node" "" .) }}
{{- fail (printf "servers.nodes names %s, which is no node of this cluster: see `kubectl get nodes`" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- else if $servers.nodes }}
{{- fail "servers.nodes has no effect: also set servers.enabled=true" }}
{{- end }}

{{- if .Release.IsUpgrade }}
{{- $data := dig "metadata" "annotations" "firn.io/data" "" (lookup "apps/v1" "Deployment" .Release.Namespace "firn-server") }}
{{- if and $data (not $servers.enabled) }}
{{- fail "this upgrade would stop all servers, since servers.enabled is not set: give your values again, or add --reset-then-reuse-values. To remove the servers, use `helm uninstall`" }}
{{- end }}
{{- if and $data (ne $data $servers.data) }}
{{- fail (printf "the servers' data is in %s, and they would start without it: keep servers.data. To move it, uninstall the chart, move the folder on each node, and install again" $data) }}
{{- end }}
{{- $driver := lookup "v1" "ConfigMap" .Release.Namespace "firn-csi" }}
{{- if and $servers.enabled $driver (not (lookup "v1" "Service" .Release.Namespace "firn-peers")) }}
{{- fail "the driver uses a Firn cluster outside the chart, and new servers would not have its volumes: leave servers.enabled off, or run `helm uninstall` first" }}
{{- end }}
{{- end }}
