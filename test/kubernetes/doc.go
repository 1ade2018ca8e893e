// Package kubernetes tests the chart, the manifests and the driver with Helm's and Kubernetes' own
// libraries. It is a separate module, so that Firn does not depend on them. Compiling them takes minutes,
// so only `make test-long` runs it.
package kubernetes
