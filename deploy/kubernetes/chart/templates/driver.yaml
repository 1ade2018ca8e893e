# The driver for Kubernetes. Made from deploy/kubernetes/chart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: firn-csi
  namespace: {{ .Release.Namespace }}
data:
{{- range $name, $value := .Values.settings }}
  {{ $name }}: {{ $value | quote }}
{{- end }}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driver }}
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: ReadWriteOnceWithFSType
  volumeLifecycleModes: [Persistent]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .Values.storageClass }}
provisioner: {{ .Values.driver }}
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
{{- if .Values.parameters }}
parameters:
{{- range $name, $value := .Values.parameters }}
  {{ $name }}: {{ $value | quote }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: firn-csi
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: firn-csi
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [""]
    resources: [nodes, pods]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshots]
    verbs: [get, list, watch, update]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: firn-csi
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: firn-csi
subjects:
  - kind: ServiceAccount
    name: firn-csi
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: firn-csi
  namespace: {{ .Release.Namespace }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: firn-csi
  namespace: {{ .Release.Namespace }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: firn-csi
subjects:
  - kind: ServiceAccount
    name: firn-csi
    namespace: {{ .Release.Namespace }}
---
# Two pods, so that the volumes of a node that dies can be released even if one of them was there.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-csi-controller
  namespace: {{ .Release.Namespace }}
spec:
  replicas: 2
  selector:
    matchLabels: {app: firn-csi-controller}
  template:
    metadata:
      labels: {app: firn-csi-controller}
    spec:
      serviceAccountName: firn-csi
      priorityClassName: system-cluster-critical
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: firn-csi-controller}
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
        - name: provisioner
          image: {{ .Values.sidecars.provisioner }}
          args: ["--csi-address=/csi/csi.sock", --leader-election, "--timeout=60s", "--default-fstype=ext4"]
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: attacher
          image: {{ .Values.sidecars.attacher }}
          args: ["--csi-address=/csi/csi.sock", --leader-election, "--timeout=60s"]
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: resizer
          image: {{ .Values.sidecars.resizer }}
          args: ["--csi-address=/csi/csi.sock", --leader-election, "--timeout=60s"]
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - name: socket
          emptyDir: {}
        - name: tls
          secret: {secretName: firn-csi-tls, optional: true}
---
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
    spec:
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists
      # The kernel's connections to the gateways outlive the pod only in the node's own network. The
      # node's name there is also the one by which Firn knows it.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        # Its memory must not be limited: the process that keeps the devices connected is in it, too.
        - name: firn
          image: {{ .Values.image }}
          args: [csi, --node, "--endpoint=unix:///csi/csi.sock", "--driver={{ .Values.driver }}"]
          envFrom:
            - configMapRef: {name: firn-csi}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /tls, readOnly: {{ not .Values.nodeCredentials }}}
            - {name: kubelet, mountPath: {{ .Values.kubelet }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/firn}
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
        - name: registrar
          image: {{ .Values.sidecars.registrar }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ .Values.kubelet }}/plugins/{{ .Values.driver }}/csi.sock
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: socket
          hostPath: {path: {{ .Values.kubelet }}/plugins/{{ .Values.driver }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ .Values.kubelet }}/plugins_registry, type: Directory}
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
{{- if .Values.nodeCredentials }}
          hostPath: {path: {{ .Values.nodeCredentials | quote }}, type: Directory}
{{- else }}
          secret: {secretName: firn-csi-tls, optional: true}
{{- end }}
