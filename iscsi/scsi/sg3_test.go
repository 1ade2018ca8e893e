//go:build e2e || system || long

package scsi

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/block/blocktest"
)

// twoPorts is a Paths with two groups.
type twoPorts struct{ Paths }

func (twoPorts) State() AccessState { return AccessOptimized }

func (twoPorts) Groups() []PortGroup {
	return []PortGroup{{Tag: 1, State: AccessOptimized}, {Tag: 2, State: AccessStandby}}
}

// TestPagesAsSG3ReadsThem decodes the answers to INQUIRY with sg3_utils, an independent
// implementation of the standards.
func TestPagesAsSG3ReadsThem(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		what       string
		blockBytes int
		paths      Paths
		page       byte // 0 for the standard data
		tool       string
		want       []string
		never      string
	}{
		{"one port", 512, nil, 0, "sg_inq", []string{"MultiP=0", "3PC=1", "Vendor identification: FIRN"}, ""},
		{"two ports", 512, twoPorts{}, 0, "sg_inq", []string{"MultiP=1 "}, ""},
		{"SCSI ports", 512, twoPorts{}, vpdPorts,
			"sg_vpd", []string{"Relative port=1", "Relative port=2", "iqn.t,t,0x0002"}, ""},
		{"mode page policy", 512, nil, vpdPolicy,
			"sg_vpd", []string{"Policy page code: 0x3f,  subpage code: 0xff", "MLUS=0,  Policy: shared"},
			"page code: 0x0"},
		{"copies of 512 bytes", 512, nil, vpdThirdParty,
			"sg_vpd", []string{"Total concurrent copies: 1", "Maximum identified concurrent copies: 1",
				"Maximum segment length: 67108864", "Data segment granularity: 512\n",
				"Maximum CSCD descriptor count: 4", "block -> block"}, ""},
		{"copies of 4096 bytes", 4096, nil, vpdThirdParty, "sg_vpd", []string{"Data segment granularity: 4096\n"}, ""},
	} {
		t.Run(c.what, func(t *testing.T) {
			u, err := NewUnit(t.Context(), Config{Device: blocktest.New(blocktest.Options{Bytes: testBytes,
				ID: block.VolumeID{1}, LogicalBlockBytes: c.blockBytes}), Paths: c.paths})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(u.Close)
			cdb := []byte{opInquiry, 0, c.page, 4, 0, 0}
			args := []string{}
			if c.page != 0 {
				cdb[1] = 1
				args = append(args, fmt.Sprintf("--page=%#x", c.page))
			}
			r := do(u, nexus(u, "a"), cdb, nil)
			expect(t, "INQUIRY", r, Good, 0, 0)
			var text []byte
			for line := range slices.Chunk(r.In, 16) {
				text = fmt.Appendf(text, "% x\n", line)
			}
			file := filepath.Join(t.TempDir(), "hex")
			if err := os.WriteFile(file, text, 0o600); err != nil {
				t.Fatal(err)
			}
			out, err := exec.CommandContext(t.Context(), c.tool, append(args, "--inhex="+file)...).CombinedOutput()
			if err != nil {
				t.Fatalf("%s: %v\n%s", c.tool, err, out)
			}
			for _, want := range c.want {
				if !strings.Contains(string(out), want) {
					t.Errorf("%s does not say %q:\n%s", c.tool, want, out)
				}
			}
			if c.never != "" && strings.Contains(string(out), c.never) {
				t.Errorf("%s says %q:\n%s", c.tool, c.never, out)
			}
		})
	}
}
