// Package kubernetes tests what Helm makes of the chart, without a cluster. The tests have the build
// tag suites, since Helm takes minutes to compile. Those in test/kubelab install the chart.
package kubernetes
