package main

import (
	"cmp"
	"fmt"
	"io"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/term"
)

// release is the version of this source, or of the next release. Packages take their version from here, and
// the release's tag is "v" followed by this number.
const release = "0.5.0"

// revision is the commit that `make` built. The linker sets it for builds in which Go does not
// record the commit (GOFLAGS=-buildvcs=false, `go run`).
var revision string

// buildView describes this build of the program. Revision is empty if it was not recorded.
type buildView struct {
	// Version is the release, followed by the commit unless this is a build of the release itself.
	Version  string `json:"version"`
	Revision string `json:"revision"`
	// Modified is true if the source had uncommitted changes.
	Modified bool   `json:"modified"`
	Go       string `json:"go"`
	Platform string `json:"platform"`
}

// build returns what Go and `make` recorded.
func build() buildView {
	v := buildView{Version: release, Revision: revision, Go: runtime.Version(),
		Platform: runtime.GOOS + "/" + runtime.GOARCH}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return v
	}
	for _, s := range info.Settings {
		switch s.Key {
		case "vcs.revision":
			v.Revision = s.Value
		case "vcs.modified":
			v.Modified = s.Value == "true"
		}
	}
	if v.Revision != "" && info.Main.Version != "v"+release {
		v.Version += "-" + v.Revision[:min(12, len(v.Revision))]
	}
	return v
}

func version() string { return build().Version }

func versionCommand(c *term.Console) *cobra.Command {
	return &cobra.Command{
		Use: "version", Short: "Show the version, the commit and the Go that built it", Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			v := build()
			return c.Print(v, func(w io.Writer) {
				changed := ""
				if v.Modified {
					changed = ", with changes"
				}
				fmt.Fprintf(w, "firn\t%s\nrevision\t%s%s\ngo\t%s %s\n",
					v.Version, cmp.Or(v.Revision, "unknown"), changed, v.Go, v.Platform)
			})
		},
	}
}
