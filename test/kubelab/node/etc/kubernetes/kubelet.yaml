apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# The API server does not check this certificate, and making an RSA key takes long in a guest.
tlsCertFile: /etc/kubernetes/api.crt
tlsPrivateKeyFile: /etc/kubernetes/api.key
clusterDNS: [10.77.0.1]
clusterDomain: cluster.local
runtimeRequestTimeout: 10m
crashLoopBackOff: {maxContainerRestartPeriod: 20s}
# In a guest, scanning these cgroups is much of what kubelet does, and their low weight starves the pods.
cgroupsPerQOS: false
enforceNodeAllocatable: []
# For nodes that are containers, on whatever machine runs the tests.
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
makeIPTablesUtilChains: false
imageGCHighThresholdPercent: 100
evictionHard: {memory.available: 0%}
localStorageCapacityIsolation: false
