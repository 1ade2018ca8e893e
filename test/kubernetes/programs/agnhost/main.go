// Agnhost has the commands of Kubernetes' test image of that name that the storage tests use.
package main

import (
	"fmt"
	"os"

	"k8s.io/kubernetes/test/images/agnhost/mounttest"
	"k8s.io/kubernetes/test/images/agnhost/pause"
)

func main() {
	for _, command := range []interface {
		Name() string
		SetArgs([]string)
		Execute() error
	}{mounttest.CmdMounttest, pause.CmdPause} {
		if len(os.Args) > 1 && os.Args[1] == command.Name() {
			command.SetArgs(os.Args[2:])
			if command.Execute() != nil {
				os.Exit(1)
			}
			return
		}
	}
	fmt.Fprintln(os.Stderr, "usage: agnhost mounttest|pause [FLAG]...")
	os.Exit(2)
}
