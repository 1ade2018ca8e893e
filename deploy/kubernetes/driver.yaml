# The driver for Kubernetes. Made from deploy/kubernetes/chart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: firn-csi
  namespace: kube-system
data:
  FIRN_API: "firn.example.com:7400"
  FIRN_GATEWAY: "gw1.example.com:10809,gw2.example.com:10809"
  FIRN_INSECURE: "true"
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.firn.io
spec:
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: ReadWriteOnceWithFSType
  volumeLifecycleModes: [Persistent]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: firn
provisioner: csi.firn.io
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: firn-csi
  namespace: kube-system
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
    namespace: kube-system
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: firn-csi
  namespace: kube-system
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: firn-csi
  namespace: kube-system
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: firn-csi
subjects:
  - kind: ServiceAccount
    name: firn-csi
    namespace: kube-system
---
# Two pods, so that the volumes of a node that dies can be released even if one of them was there.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: firn-csi-controller
  namespace: kube-system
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
      containers:
        - name: firn
          image: registry.example.com/firn-csi:1
          args: [csi, --controller, "--endpoint=unix:///csi/csi.sock", "--driver=csi.firn.io"]
          envFrom:
            - configMapRef: {name: firn-csi}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /tls, readOnly: true}
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
          args: ["--csi-address=/csi/csi.sock", --leader-election, "--timeout=60s", "--default-fstype=ext4"]
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.13.1
          args: ["--csi-address=/csi/csi.sock", --leader-election, "--timeout=60s"]
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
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
  namespace: kube-system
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
          image: registry.example.com/firn-csi:1
          args: [csi, --node, "--endpoint=unix:///csi/csi.sock", "--driver=csi.firn.io"]
          envFrom:
            - configMapRef: {name: firn-csi}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: run, mountPath: /run/firn}
            - {name: machine-id, mountPath: /etc/machine-id, readOnly: true}
            - {name: modules, mountPath: /lib/modules, readOnly: true}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path=/var/lib/kubelet/plugins/csi.firn.io/csi.sock
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: socket
          hostPath: {path: /var/lib/kubelet/plugins/csi.firn.io, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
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
          secret: {secretName: firn-csi-tls, optional: true}
