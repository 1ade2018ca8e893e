package doctor

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"firn.io/firn/internal/textfmt"
)

// read returns the contents of a system file without surrounding white space, or "" if it cannot be read.
func (p *checkSubject) read(name string) string {
	text, _ := os.ReadFile(p.path(name)) // a missing file counts as empty
	return strings.TrimSpace(string(text))
}

// module reports whether a kernel module is loaded, and whether it is available at all.
func (p *checkSubject) module(name string) (loaded, there bool) {
	if exists(p.path("sys/module/" + name)) {
		return true, true
	}
	for _, list := range []string{"modules.dep", "modules.builtin"} {
		if strings.Contains(p.read("lib/modules/"+p.read("proc/sys/kernel/osrelease")+"/"+list), "/"+name+".ko") {
			return false, true
		}
	}
	return false, false
}

const moreModules = "install the rest of this kernel's modules (Ubuntu: `sudo apt install linux-modules-extra-$(uname -r)`)"

func checkNBD(_ context.Context, p *checkSubject) []Finding {
	loaded, there := p.module("nbd")
	switch {
	case !there:
		return []Finding{{State: Warn,
			What:   "this kernel has no module nbd, which `firn attach` needs; serving volumes does not need it",
			Remedy: moreModules}}
	case !loaded:
		return []Finding{{State: OK, What: "the module nbd is not loaded; `firn attach` does that"}}
	}
	busy, _ := filepath.Glob(p.path("sys/block/nbd*/pid"))
	most := p.read("sys/module/nbd/parameters/nbds_max")
	f := Finding{State: OK, What: fmt.Sprintf("the module nbd is loaded; %d %s in use, nbds_max is %s", len(busy),
		textfmt.Plural(len(busy), "device"), textfmt.OrDash(most))}
	if n, err := strconv.Atoi(most); err == nil && len(busy) >= n {
		f.State, f.What = Warn, f.What+": `firn attach` makes more devices, nbd-client and qemu-nbd do not"
		f.Remedy = fmt.Sprintf("echo options nbd nbds_max=%d | sudo tee /etc/modprobe.d/nbd.conf   # from the next start on",
			max(16, 4*n))
	}
	return []Finding{f}
}

func checkISCSI(_ context.Context, p *checkSubject) []Finding {
	loaded, there := p.module("iscsi_tcp")
	switch {
	case !there:
		return []Finding{{State: Warn,
			What:   "this kernel has no module iscsi_tcp, which an initiator on this machine needs; serving iSCSI does not need it",
			Remedy: moreModules}}
	case !loaded:
		return []Finding{{State: OK, What: "the module iscsi_tcp is not loaded; open-iscsi does that"}}
	}
	return []Finding{{State: OK, What: "the module iscsi_tcp is loaded"}}
}

// checkMultipath finds NBD devices that multipathd has taken. They cannot be mounted, and
// `firn detach` refuses them.
func checkMultipath(_ context.Context, p *checkSubject) (out []Finding) {
	holders, _ := filepath.Glob(p.path("sys/block/nbd*/holders/dm-*")) // the pattern is valid
	for _, holder := range holders {
		dm := "sys/block/" + filepath.Base(holder) + "/dm/"
		if !strings.HasPrefix(p.read(dm+"uuid"), "mpath-") {
			continue
		}
		device := filepath.Base(filepath.Dir(filepath.Dir(holder)))
		out = append(out, Finding{State: Fail, What: fmt.Sprintf("multipathd has taken /dev/%s", device),
			Remedy: fmt.Sprintf(`add the line  blacklist { devnode "^nbd" }  to /etc/multipath.conf, then: sudo systemctl restart multipathd && sudo multipath -f %s`,
				textfmt.Quote(p.read(dm+"name")))})
	}
	if out == nil {
		out = []Finding{{State: OK, What: "multipathd has taken no NBD device"}}
	}
	return out
}

// filesPerDisk is how many files a node may have open for each disk: 2048 segments of the log, and
// about 1000 of the index.
const filesPerDisk = 3100

func checkFiles(_ context.Context, p *checkSubject) []Finding {
	need := filesPerDisk * max(1, len(p.dirs))
	for line := range strings.Lines(p.read("proc/self/limits")) {
		rest, found := strings.CutPrefix(line, "Max open files")
		fields := strings.Fields(rest)
		if !found || len(fields) < 2 {
			continue
		}
		// Firn raises the soft limit to the hard one by itself.
		most, err := strconv.Atoi(fields[1])
		if err != nil || most >= need { // Atoi fails on "unlimited"
			return []Finding{{State: OK, What: fmt.Sprintf("a process may open %s files", fields[1])}}
		}
		return []Finding{{State: Warn,
			What: fmt.Sprintf("a process may open %d files, and a node may need %d: writes wait at the limit",
				most, need),
			Remedy: fmt.Sprintf("sudo sh -c 'ulimit -n %d; exec firn ...', or LimitNOFILE=%d in the systemd unit",
				8*need, 8*need)}}
	}
	return nil
}
