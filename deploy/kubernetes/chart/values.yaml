# The image that deploy/kubernetes/Dockerfile makes, in a registry of yours. Required.
image: ""
# For all images. Empty: Kubernetes' default.
imagePullPolicy: ""
# Such as [{name: registry}].
imagePullSecrets: []

# Firn's servers on the cluster's own disks: see docs/reference/kubernetes-chart.md.
servers:
  enabled: false
  # Three or more names from `kubectl get nodes`.
  nodes: []
  # A folder on each of them for the catalog and the keys. Without further disks, also for volumes.
  data: /var/lib/firn-server
  # Folders that exist on each of them, on a disk each, such as [/mnt/a/firn, /mnt/b/firn=500G].
  folders: []
  # Blank devices by node, such as {node-a: [/dev/disk/by-id/nvme-EXAMPLE]}.
  devices: {}
  # The flags of `firn up`, as environment variables.
  settings:
    FIRN_LOG_LEVEL: info
    FIRN_NBD_CONNECTIONS: "1024"
  # A Secret with further variables, such as the keys of a tier.
  settingsSecret: ""
  # How long a server that is told to stop goes on serving while the others cannot do without it.
  stopWaitSeconds: 86400
  # Turn this off with Argo CD or `helm template`, which would make new Secrets each time.
  createSecrets: true
  # Instead of `image`, to upgrade the servers before the driver.
  image: ""
  tolerations: []

# The Service firn-console of those servers.
console:
  type: ClusterIP
  annotations: {}
  # The address in links, such as https://firn.example.com. Empty: that of a node.
  url: ""
  # A Secret of type kubernetes.io/tls. Empty: each server's own certificate.
  tlsSecret: ""

# The settings of `firn csi`: its flags, as environment variables. With servers.enabled, these
# three are left out.
settings:
  # The admin API of a gateway, or of all gateways under one DNS name.
  FIRN_API: firn.example.com:7400
  # The NBD servers of the gateways, in order of preference.
  FIRN_GATEWAY: gw1.example.com:10809,gw2.example.com:10809
  # Without TLS. For TLS, see docs/reference/kubernetes.md.
  FIRN_INSECURE: "true"

# A folder on each node with that node's own certificate or profile. The node's driver gets it as
# /tls, instead of the secret firn-csi-tls, which then only the controller has.
nodeCredentials: ""
# Labels of the nodes that may run the controller. Root on those can read its secret.
controllerNodes: {}
controllerTolerations: []
controllerReplicas: 2
# Labels of the nodes whose pods may use volumes. Empty: all with Linux.
driverNodes: {}

# Keeps devices connected from a pod of its own, so that a restart of the driver pauses no I/O.
keeper:
  enabled: true

# The driver's name. The chart's other objects have fixed names, so it can be installed only once.
driver: csi.firn.io

storageClass: firn
# Also use it for claims that name no class.
defaultClass: false
# With Delete, the volume of a deleted claim goes to Firn's trash. With Retain, it stays.
reclaimPolicy: Delete
# The flags of `firn volume create`, such as replicas: "3", iops: "2000" or bandwidth: 100M.
parameters: {}

# Needs the CustomResourceDefinitions and the controller of kubernetes-csi/external-snapshotter.
snapshots: false
# Also needs that project's definitions for VolumeGroupSnapshot, in version v1.
groupSnapshots: false

kubelet: /var/lib/kubelet
# A free port on each node's loopback address, for the registrar's probes.
registrarPort: 7489

# For each container. The keeper's memory must not be limited.
resources:
  server: {requests: {cpu: 250m, memory: 1Gi}}
  controller: {requests: {cpu: 10m, memory: 64Mi}}
  node: {requests: {cpu: 10m, memory: 32Mi}}
  keeper: {requests: {cpu: 100m, memory: 64Mi}}
  sidecars: {requests: {cpu: 10m, memory: 32Mi}}

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.13.1
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.18.0
