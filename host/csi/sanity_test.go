//go:build e2e || system || long

package csi

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/kubernetes-csi/csi-test/v5/pkg/sanity"
	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"

	"firn.io/firn/test/process"
)

func TestMain(m *testing.M) { os.Exit(process.Main(m)) }

// TestSanity runs the tests that the CSI project has for drivers, with mounted and with raw volumes.
func TestSanity(t *testing.T) {
	up := process.Up(t, t.TempDir())
	d, socket := startDriver(t, up.API)
	d.controller.registeredOnly = true
	process.Until(t, "the node has registered", func() bool { return d.node.self.renew(t.Context()) })
	defer d.node.self.start()(t.Context())
	gomega.RegisterFailHandler(ginkgo.Fail)
	for _, kind := range []string{"mount", "block"} {
		config := sanity.NewTestConfig()
		config.Address = "unix:" + socket
		config.TestVolumeAccessType = kind
		config.TargetPath, config.StagingPath = filepath.Join(t.TempDir(), "target"), filepath.Join(t.TempDir(), "stage")
		config.TestVolumeSize, config.TestVolumeExpandSize = 64<<20, 128<<20
		config.TestVolumeParameters = map[string]string{"replicas": "1", "quota": "1G", "tier": "never"}
		config.TestVolumeMutableParameters = map[string]string{"quota": "32M"}
		config.IdempotentCount = 3
		ginkgo.Describe(kind, func() { sanity.GinkgoTest(&config) })
	}
	suite, report := ginkgo.GinkgoConfiguration()
	report.Succinct = true
	ginkgo.RunSpecs(t, "csi-sanity", suite, report)
}
