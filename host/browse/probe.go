package browse

import (
	"errors"
	"fmt"
	"os/exec"
	"strings"
	"syscall"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

const (
	// sectorBytes is the unit in which partx reports, whatever the table counts in.
	sectorBytes = 512
	// maxPartitions is how many partitions of a disk are mounted.
	maxPartitions = 128
)

// tools are the programs of util-linux that a mount needs.
var tools = []string{"blkid", "partx", "losetup", "mount", "umount"}

// run runs a tool to its end. Ctrl-C does not reach it, since it might leave a loop device behind. Its reads fail then.
func run(tool string, args ...string) (string, error) {
	cmd := exec.Command(tool, args...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	out, err := cmd.Output()
	if exit, ok := errors.AsType[*exec.ExitError](err); ok && len(exit.Stderr) > 0 {
		line, _, _ := strings.Cut(string(exit.Stderr), "\n")
		err = errors.New(textfmt.Printable(strings.TrimSuffix(line, ".")))
	}
	return strings.TrimSpace(string(out)), err
}

// Part is a partition, or a whole disk that has none.
type Part struct {
	// Number is 0 for the whole disk.
	Number      int   `json:"number"`
	OffsetBytes int64 `json:"offset_bytes"`
	SizeBytes   int64 `json:"size_bytes"`
	// Type is what blkid calls the content. It is empty if that is unknown.
	Type string `json:"type"`
	// Path is the folder with its files if Mounted is set, and otherwise a file with its bytes.
	Path    string `json:"path"`
	Mounted bool   `json:"mounted"`
	// Note says what is wrong with it, or how to get at its files.
	Note string `json:"note,omitempty"`

	// externalJournal is set for an ext4 whose journal is on another disk.
	externalJournal bool
}

func (p *Part) name() string {
	if p.Number == 0 {
		return "disk"
	}
	return fmt.Sprint("part", p.Number)
}

// identify finds out what a part of the disk in a file holds.
func (p *Part) identify(file string) {
	// blkid fails if it finds nothing.
	out, _ := run("blkid", "--probe", "--output", "export", "--offset", fmt.Sprint(p.OffsetBytes),
		"--size", fmt.Sprint(p.SizeBytes), "--match-tag", "TYPE", "--match-tag", "EXT_JOURNAL", file)
	for line := range strings.Lines(out) {
		switch key, value, _ := strings.Cut(strings.TrimSpace(line), "="); key {
		case "TYPE":
			p.Type = value
		case "EXT_JOURNAL":
			p.externalJournal = true
		}
	}
}

// findParts returns the parts of the disk in a file. A virtual machine may have seen another sector size than the
// volume had, so the one counts under which more partitions make sense.
func findParts(file string, bytes int64) []Part {
	best, score := []Part{{SizeBytes: bytes}}, -1
	if best[0].identify(file); best[0].Type != "" {
		score = 0
	}
	for _, sector := range []int{sectorBytes, block.Size} {
		// partx fails if there is no table.
		out, _ := run("partx", "--raw", "--noheadings", "--output", "NR,START,SECTORS,TYPE",
			"--sector-size", fmt.Sprint(sector), "-", file)
		parts, known := parsePartitions(out, bytes), 0
		for i := range parts {
			if parts[i].identify(file); parts[i].Type != "" {
				known++
			}
		}
		if len(parts) > 0 && known > score {
			best, score = parts, known
		}
	}
	return best
}

// parsePartitions reads the output of partx. It cuts partitions to the disk's size, and leaves out extended ones.
func parsePartitions(text string, bytes int64) (parts []Part) {
	for line := range strings.Lines(text) {
		var number int
		var start, sectors int64
		var kind string
		n, _ := fmt.Sscan(line, &number, &start, &sectors, &kind) // some tables have no types
		if n < 3 || number <= 0 || start < 0 || kind == "0x5" || kind == "0xf" || kind == "0x85" {
			continue
		}
		if sectors = min(sectors, bytes/sectorBytes-start); sectors > 0 && len(parts) < maxPartitions {
			parts = append(parts,
				Part{Number: number, OffsetBytes: start * sectorBytes, SizeBytes: sectors * sectorBytes})
		}
	}
	return parts
}
