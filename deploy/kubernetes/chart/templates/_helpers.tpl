{{/*
`helm upgrade --reuse-values` also reuses the defaults of the older chart. So a value that version
0.1.0 lacks may be missing, and templates write (.Values.servers).enabled.
*/}}

{{/* A map whose values Kubernetes wants as strings. Helm reads 1000000 as the float 1e+06. */}}
{{- define "firn.strings" -}}
{{- $strings := dict }}
{{- range $name, $value := . }}
{{- if kindIs "string" $value }}
{{- $_ := set $strings $name $value }}
{{- else if not (kindIs "invalid" $value) }}
{{- $_ := set $strings $name (toJson $value) }}
{{- end }}
{{- end }}
{{- toYaml $strings }}
{{- end }}

{{- define "firn.settings" -}}
{{- $settings := .Values.settings | default dict }}
{{- if (.Values.servers).enabled }}
{{- $settings = set (omit $settings "FIRN_API" "FIRN_GATEWAY" "FIRN_INSECURE") "FIRN_PROFILE" "/tls" }}
{{- end }}
{{- include "firn.strings" $settings }}
{{- end }}

{{/* Restarts a pod of the driver when its settings change. */}}
{{- define "firn.checksum" -}}
annotations:
  firn.io/settings: {{ include "firn.settings" . | sha256sum }}
{{- end }}

{{- define "firn.peers" -}}
firn-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* What all pods have. */}}
{{- define "firn.pod" -}}
# A Service called firn-NAME would set variables FIRN_NAME_*, which firn takes for flags.
enableServiceLinks: false
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- end }}

{{/*
What all containers have. Takes the context, the image, and a key of .Values.resources. The usual
terminationMessagePath lies in /dev, which some take from the node.
*/}}
{{- define "firn.container" -}}
{{- $values := (index . 0).Values -}}
image: {{ index . 1 }}
{{- with $values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
terminationMessagePath: /termination-log
{{- with get ($values.resources | default dict) (index . 2) }}
resources:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* Gets the driver its certificate from the chart's servers. Takes the context and the role. */}}
{{- define "firn.join" -}}
{{- $top := index . 0 -}}
initContainers:
  - name: join
    {{- include "firn.container" (list $top $top.Values.image (index . 1)) | nindent 4 }}
    args:
      - join
      - --peers={{ include "firn.peers" $top }}
      - --secret-file=/join/secret
      - --profile=/tls
      - --timeout=5m
    {{- if eq (index . 1) "node" }}
    # SELinux keeps other containers from writing to the node's folders.
    securityContext: {privileged: true}
    {{- end }}
    volumeMounts:
      - {name: tls, mountPath: /tls}
      - {name: join, mountPath: /join, readOnly: true}
{{- end }}

{{/* A pod with the driver's controller, apart from its containers. */}}
{{- define "firn.controllerPod" -}}
{{ include "firn.pod" . }}
serviceAccountName: firn-csi
{{- with .Values.controllerNodes }}
nodeSelector:
  {{- include "firn.strings" . | nindent 2 }}
{{- end }}
{{- with .Values.controllerTolerations }}
tolerations: {{ toJson . }}
{{- end }}
volumes:
  - name: socket
    emptyDir: {}
  - name: tls
{{- if (.Values.servers).enabled }}
    emptyDir: {}
  - name: join
    secret: {secretName: firn-join-controller, defaultMode: 256}
{{ include "firn.join" (list . "controller") }}
{{- else }}
    secret: {secretName: firn-csi-tls, optional: true}
{{- end }}
{{- end }}

{{- define "firn.controller" -}}
- name: firn
  {{- include "firn.container" (list . .Values.image "controller") | nindent 2 }}
  args: [csi, --controller, "--endpoint=unix:///csi/csi.sock", "--driver={{ .Values.driver }}"]
  envFrom:
    - configMapRef: {name: firn-csi}
  volumeMounts:
    - {name: socket, mountPath: /csi}
    - {name: tls, mountPath: /tls, readOnly: {{ not (.Values.servers).enabled }}}
{{- end }}

{{/* A sidecar of the controller. Takes the context, its name and a port. More args may follow. */}}
{{- define "firn.sidecar" -}}
{{- $top := index . 0 -}}
- name: {{ index . 1 }}
  {{- include "firn.container" (list $top (get $top.Values.sidecars (index . 1)) "sidecars") | nindent 2 }}
  livenessProbe:
    httpGet: {path: /healthz/leader-election, port: {{ index . 2 }}}
    initialDelaySeconds: 60
    periodSeconds: 30
    timeoutSeconds: 10
  volumeMounts:
    - {name: socket, mountPath: /csi}
  args:
    - --csi-address=/csi/csi.sock
    - --http-endpoint=:{{ index . 2 }}
    - --leader-election
    - --timeout=60s
{{- end }}

{{/* A pod of the node's driver or keeper, apart from its containers. More volumes may follow. */}}
{{- define "firn.nodePod" -}}
{{ include "firn.pod" . }}
automountServiceAccountToken: false
priorityClassName: system-node-critical
tolerations:
  - operator: Exists
nodeSelector:
  {{- include "firn.strings" (merge (dict "kubernetes.io/os" "linux") (.Values.driverNodes | default dict)) | nindent 2 }}
# The kernel's connections to the gateways outlive the pod only in the node's own network. The
# node's name there is also the one by which Firn knows it.
hostNetwork: true
dnsPolicy: ClusterFirstWithHostNet
volumes:
  - name: kubelet
    hostPath: {path: {{ .Values.kubelet }}, type: Directory}
  - name: dev
    hostPath: {path: /dev, type: Directory}
  # Where the devices are noted, for the next pod.
  - name: run
    hostPath: {path: /run/firn, type: DirectoryOrCreate}
  # Part of the identity by which the cluster recognizes the node.
  - name: machine-id
    hostPath: {path: /etc/machine-id, type: File}
  - name: modules
    hostPath: {path: /lib/modules, type: Directory}
  - name: tls
{{- if (.Values.servers).enabled }}
    hostPath: {path: /var/lib/firn-csi, type: DirectoryOrCreate}
{{- else if .Values.nodeCredentials }}
    hostPath: {path: {{ .Values.nodeCredentials | quote }}, type: Directory}
{{- else }}
    secret: {secretName: firn-csi-tls, optional: true}
{{- end }}
{{- end }}

{{/* The driver sends paths to the keeper, so both need the same mounts. More may follow. */}}
{{- define "firn.nodeMounts" -}}
securityContext: {privileged: true}
volumeMounts:
  - {name: tls, mountPath: /tls, readOnly: {{ not (or .Values.nodeCredentials (.Values.servers).enabled) }}}
  - {name: kubelet, mountPath: {{ .Values.kubelet }}, mountPropagation: Bidirectional}
  - {name: dev, mountPath: /dev}
  - {name: run, mountPath: /run/firn}
  - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
  - {name: modules, mountPath: /lib/modules, readOnly: true}
{{- end }}
