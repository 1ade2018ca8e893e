{{- if (.Values.servers).enabled }}
{{- $servers := .Values.servers }}
{{- if $servers.createSecrets }}
{{- /* One Secret each, since a node may read all of any Secret that one of its pods uses. */}}
{{- range list "firn-join-server" "firn-join-controller" "firn-join-node" }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ . }}
  namespace: {{ $.Release.Namespace }}
data:
  secret: {{ ((lookup "v1" "Secret" $.Release.Namespace .).data).secret | default (randAlphaNum 48 | b64enc) | quote }}
---
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: firn-server
  namespace: {{ .Release.Namespace }}
data:
  {{- range $node := $servers.nodes }}
  {{- $disks := concat $servers.folders (get $servers.devices $node | default list) }}
  {{ $node }}.yaml: {{ empty $disks | ternary dict (dict "disk" $disks) | toYaml | quote }}
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: firn-peers
  namespace: {{ .Release.Namespace }}
spec:
  clusterIP: None
  # Servers become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: {app: firn-server}
  ports:
    - {name: join, port: 7440}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: firn-server
  namespace: {{ .Release.Namespace }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: firn-server}
---
{{- /*
A server is its node's folder, so the pods are interchangeable. A DaemonSet would be passed over by
a drain, and its update replaces all unready pods at once.
*/}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-server
  namespace: {{ .Release.Namespace }}
  annotations:
    firn.io/data: {{ $servers.data | quote }}
spec:
  replicas: {{ len $servers.nodes }}
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  progressDeadlineSeconds: {{ add $servers.stopWaitSeconds 600 }}
  selector:
    matchLabels: {app: firn-server}
  template:
    metadata:
      labels: {app: firn-server}
      annotations:
        firn.io/disks: {{ list $servers.folders $servers.devices | toJson | sha256sum }}
    spec:
      {{- include "firn.pod" . | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: {{ add $servers.stopWaitSeconds 60 }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              {{- range sortAlpha $servers.nodes }}
              - matchFields: [{key: metadata.name, operator: In, values: [{{ quote . }}]}]
              {{- end }}
      # A server cannot move, so it stays on a node in trouble. Only a drain keeps it away.
      tolerations:
        - {key: node-role.kubernetes.io/control-plane, operator: Exists}
        {{- range list "not-ready" "unreachable" "disk-pressure" "memory-pressure" "pid-pressure" "network-unavailable" }}
        - {key: node.kubernetes.io/{{ . }}, operator: Exists}
        {{- end }}
        {{- range $servers.tolerations }}
        - {{ toJson . }}
        {{- end }}
      containers:
        - name: firn
          {{- include "firn.container" (list . ($servers.image | default .Values.image) "server") | nindent 10 }}
          args:
            - up
            - {{ print "--data=" $servers.data | quote }}
            - --config=/config/$(NODE_NAME).yaml
            - --address=$(HOST_IP)
            - --peers={{ include "firn.peers" . }}
            - --initial-servers={{ len $servers.nodes }}
            - --join-secrets=/join
            - --stop-wait={{ int $servers.stopWaitSeconds }}s
            - --local-users=root
            - --http=:7480
            {{- with .Values.console.url }}
            - {{ print "--advertise-http=" . | quote }}
            {{- end }}
            {{- if .Values.console.tlsSecret }}
            - --http-cert=/https/tls.crt
            - --http-key=/https/tls.key
            {{- end }}
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            {{- range $name, $value := include "firn.strings" $servers.settings | fromYaml }}
            - {name: {{ quote $name }}, value: {{ quote $value }}}
            {{- end }}
          {{- with $servers.settingsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          # The ports also keep the scheduler from giving a node two servers.
          ports:
            - {name: join, containerPort: 7440, hostPort: 7440}
            - {name: http, containerPort: 7480, hostPort: 7480}
          # No liveness probe: it could kill a slow server that the majority depends on.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext: {privileged: true}
          volumeMounts:
            - {name: data, mountPath: {{ quote $servers.data }}}
            - {name: config, mountPath: /config, readOnly: true}
            - {name: join, mountPath: /join, readOnly: true}
            {{- range $i, $folder := $servers.folders }}
            - {name: folder-{{ $i }}, mountPath: {{ splitList "=" $folder | first | quote }}}
            {{- end }}
            {{- if $servers.devices }}
            - {name: dev, mountPath: /dev}
            {{- end }}
            {{- if .Values.console.tlsSecret }}
            - {name: https, mountPath: /https, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          hostPath: {path: {{ quote $servers.data }}, type: DirectoryOrCreate}
        - name: config
          configMap: {name: firn-server}
        - name: join
          projected:
            defaultMode: 256
            sources:
              {{- range list "server" "controller" "node" }}
              - secret: {name: firn-join-{{ . }}, items: [{key: secret, path: {{ . }}}]}
              {{- end }}
        {{- range $i, $folder := $servers.folders }}
        - name: folder-{{ $i }}
          hostPath: {path: {{ splitList "=" $folder | first | quote }}, type: Directory}
        {{- end }}
        {{- if $servers.devices }}
        - name: dev
          hostPath: {path: /dev, type: Directory}
        {{- end }}
        {{- with .Values.console.tlsSecret }}
        - name: https
          secret: {secretName: {{ quote . }}, defaultMode: 256}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: firn-console
  namespace: {{ .Release.Namespace }}
  labels: {app: firn-server}
  {{- with .Values.console.annotations }}
  annotations:
    {{- include "firn.strings" . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.console.type }}
  # Each server has its own certificate, and a browser's exception is for one.
  sessionAffinity: ClientIP
  selector: {app: firn-server}
  ports:
    - {name: https, port: 7480, appProtocol: https}
{{- end }}
