package guest

import "fmt"

func nvmeArguments(drives []string) (args []string) {
	for i, drive := range drives {
		args = append(args, "-drive", fmt.Sprintf("if=none,format=raw,discard=unmap,id=nvme%d,file=%s", i, drive),
			"-device", fmt.Sprintf("nvme,drive=nvme%d,serial=drive%d", i, i))
	}
	return args
}

// NVMe waits for the drive Config.NVMe[i], and returns its path. The kernel numbers drives in any order.
func (g *Guest) NVMe(i int) string {
	g.t.Helper()
	g.Run("[ -d /sys/bus/pci/drivers/nvme ] || modprobe nvme")
	return g.nvmeBySerial(fmt.Sprint("drive", i))
}

func (g *Guest) nvmeBySerial(serial string) string {
	g.t.Helper()
	return g.Run(`while :; do
	for d in /dev/nvme*n1; do
		if grep -qsw ` + serial + ` /sys/block/${d##*/}/device/serial; then echo $d; exit; fi
	done
	usleep 50000
done`)
}
