{{- if .Values.snapshots }}
# Snapshots, for a cluster with the CustomResourceDefinitions and the controller of
# kubernetes-csi/external-snapshotter. Made from deploy/kubernetes/chart.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.storageClass }}
driver: {{ .Values.driver }}
deletionPolicy: Delete
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: firn-csi-snapshots
rules:
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, create, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: firn-csi-snapshots
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: firn-csi-snapshots
subjects:
  - kind: ServiceAccount
    name: firn-csi
    namespace: {{ .Release.Namespace }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-csi-snapshots
  namespace: {{ .Release.Namespace }}
spec:
  replicas: 1
  selector:
    matchLabels: {app: firn-csi-snapshots}
  template:
    metadata:
      labels: {app: firn-csi-snapshots}
    spec:
      serviceAccountName: firn-csi
{{- if .Values.controllerNodes }}
      nodeSelector:
{{- range $name, $value := .Values.controllerNodes }}
        {{ $name }}: {{ $value | quote }}
{{- end }}
{{- end }}
      containers:
        - name: firn
          image: {{ .Values.image }}
          args: [csi, --controller, "--endpoint=unix:///csi/csi.sock", "--driver={{ .Values.driver }}"]
          envFrom:
            - configMapRef: {name: firn-csi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: snapshotter
          image: {{ .Values.sidecars.snapshotter }}
          args: ["--csi-address=/csi/csi.sock", --leader-election, "--timeout=60s"]
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - name: socket
          emptyDir: {}
        - name: tls
          secret: {secretName: firn-csi-tls, optional: true}
{{- end }}
