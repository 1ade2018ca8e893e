// Storage runs Kubernetes' tests for external storage drivers. It takes the flags of Kubernetes' e2e.test,
// whose other suites would take long to compile.
package main

import (
	"flag"
	"os"

	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"
	"k8s.io/kubernetes/test/e2e/framework"
	"k8s.io/kubernetes/test/e2e/framework/config"
	_ "k8s.io/kubernetes/test/e2e/storage/external"
)

type exitStatus int

func (s *exitStatus) Fail() { *s = 1 }

func main() {
	config.CopyFlags(config.Flags, flag.CommandLine)
	framework.RegisterCommonFlags(flag.CommandLine)
	framework.RegisterClusterFlags(flag.CommandLine)
	flag.Parse()
	framework.AfterReadingAllFlags(&framework.TestContext)
	gomega.RegisterFailHandler(framework.Fail)
	suite, reporter := framework.CreateGinkgoConfig()
	var status exitStatus
	ginkgo.RunSpecs(&status, "storage", suite, reporter)
	os.Exit(int(status))
}
