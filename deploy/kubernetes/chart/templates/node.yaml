apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: firn-csi-node
  namespace: {{ .Release.Namespace }}
spec:
  selector:
    matchLabels: {app: firn-csi-node}
  template:
    metadata:
      labels: {app: firn-csi-node}
      {{- include "firn.checksum" . | nindent 6 }}
    spec:
      {{- include "firn.nodePod" . | nindent 6 }}
        - name: socket
          hostPath: {path: {{ .Values.kubelet }}/plugins/{{ .Values.driver }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ .Values.kubelet }}/plugins_registry, type: Directory}
      {{- if (.Values.servers).enabled }}
        - name: join
          secret: {secretName: firn-join-node, defaultMode: 256}
      {{- include "firn.join" (list . "node") | nindent 6 }}
      {{- end }}
      containers:
        - name: firn
          {{- include "firn.container" (list . .Values.image "node") | nindent 10 }}
          args: [csi, --node, "--endpoint=unix:///csi/csi.sock", "--driver={{ .Values.driver }}"]
          envFrom:
            - configMapRef: {name: firn-csi}
          env:
            - name: FIRN_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- if (.Values.keeper).enabled }}
            # As a flag, this would keep an older image from starting.
            - {name: FIRN_EXTERNAL_KEEPER, value: "true"}
            {{- end }}
          {{- include "firn.nodeMounts" . | nindent 10 }}
            - {name: socket, mountPath: /csi}
        - name: registrar
          {{- include "firn.container" (list . .Values.sidecars.registrar "sidecars") | nindent 10 }}
          {{- $port := .Values.registrarPort | default 7489 }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ .Values.kubelet }}/plugins/{{ .Values.driver }}/csi.sock
            - --http-endpoint=127.0.0.1:{{ $port }}
            - --timeout=30s
          # SELinux keeps other containers from the socket of a privileged one.
          securityContext: {privileged: true}
          # It listens once the driver has answered. So an update stops at a driver that does not.
          startupProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: {{ $port }}}
            periodSeconds: 3
            timeoutSeconds: 10
            failureThreshold: 100
          livenessProbe:
            httpGet: {host: 127.0.0.1, path: /healthz, port: {{ $port }}}
            periodSeconds: 60
            timeoutSeconds: 10
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
{{- if (.Values.keeper).enabled }}
---
# Pods' I/O may pass through the keeper. So it has no probe and no limits, and an upgrade leaves it
# running: drain its node, and then delete its pod.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: firn-csi-keeper
  namespace: {{ .Release.Namespace }}
spec:
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app: firn-csi-keeper}
  template:
    metadata:
      labels: {app: firn-csi-keeper}
    spec:
      {{- include "firn.nodePod" . | nindent 6 }}
      containers:
        - name: firn
          {{- include "firn.container" (list . .Values.image "keeper") | nindent 10 }}
          args: [csi, keeper, /run/firn/attach, --standalone]
          env:
            # At a shutdown, pods still write. systemd kills what is left after 90 s.
            - {name: FIRN_STOP_WAIT, value: 80s}
          {{- include "firn.nodeMounts" . | nindent 10 }}
{{- end }}
