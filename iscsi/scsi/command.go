package scsi

// commandFlags describe how a command relates to unit attentions and reservations, and what it does.
type commandFlags uint8

const (
	// always marks a command that runs even while a unit attention is pending.
	always commandFlags = 1 << iota
	// The flags reads and writes mark commands that read or write the medium. Reservations restrict such commands.
	reads
	writes
	// unreserved means that the command is allowed despite any persistent reservation. spc2 means that it is
	// allowed despite a reservation by RESERVE.
	unreserved
	spc2
	// pieces marks a command that processes its blocks piece by piece, and so needs a buffer of optimalBytes.
	pieces
	// compound marks the other commands that make several calls to the device.
	compound
)

// commandSpec describes one command: its entry in REPORT SUPPORTED OPERATION CODES, the data that it
// takes, and the function that runs it.
type commandSpec struct {
	opcode byte
	// action is the service action, or -1.
	action int
	length int
	flags  commandFlags
	// usage has a 1 for each bit of the CDB that is evaluated, starting at byte 1. The bits of the
	// service action hold its value.
	usage []byte
	// out returns how many bytes the command takes from the initiator (Data-Out). It is nil if the command takes none.
	out func(cdb []byte, blockBytes int64) int64
	run func(*commandCall)
}

// control returns the position of the control byte.
func (c *commandSpec) control() int { return c.length - 1 }

// changes reports whether the command may change the medium, the reservations, the modes or the active port.
func (c *commandSpec) changes() bool {
	switch c.opcode {
	case opReserve6, opReserve10, opRelease6, opRelease10, opPersistentOut:
		return true
	case opSyncCache10, opSyncCache16, opSendDiagnostic:
		return false
	}
	return c.flags&writes != 0
}

// commands is sorted by opcode and service action.
var commands []commandSpec

// byOpcode is the index in commands of each opcode's first entry, or -1.
var byOpcode [256]int

func hasActions(op byte) bool { return byOpcode[op] >= 0 && commands[byOpcode[op]].action >= 0 }

func find(cdb []byte) *commandSpec {
	if len(cdb) < 6 {
		return nil
	}
	i := byOpcode[cdb[0]]
	if i < 0 {
		return nil
	}
	for ; i < len(commands) && commands[i].opcode == cdb[0]; i++ {
		if a := commands[i].action; a < 0 || a == int(cdb[1]&0x1f) {
			return &commands[i]
		}
	}
	return nil
}

// listLength returns the commandSpec.out function for a command with a parameter list. The argument is
// a function that reads the list's length from the CDB.
func listLength(at func([]byte) uint64) func([]byte, int64) int64 {
	return func(cdb []byte, _ int64) int64 { return int64(min(at(cdb), maxParameterBytes)) }
}

func at4(cdb []byte) uint64  { return uint64(cdb[4]) }
func at7(cdb []byte) uint64  { return uint64(be16(cdb[7:])) }
func at5(cdb []byte) uint64  { return uint64(be32(cdb[5:])) }
func at10(cdb []byte) uint64 { return uint64(be32(cdb[10:])) }

// data returns the Data-Out length of a write, in bytes.
func data(cdb []byte, blockBytes int64) int64 {
	r, _ := parseRange(cdb)
	return int64(r.blocks) * blockBytes
}

// verifyData returns the Data-Out length of VERIFY, which takes data only if BYTCHK asks for a comparison.
func verifyData(cdb []byte, blockBytes int64) int64 {
	r, _ := parseRange(cdb)
	switch cdb[1] >> 1 & 3 {
	case 1:
		return int64(r.blocks) * blockBytes
	case 3:
		return blockBytes
	}
	return 0
}

// oneBlock returns the Data-Out length of WRITE SAME: one block, or nothing if NDOB is set.
func oneBlock(cdb []byte, blockBytes int64) int64 {
	if cdb[0] == opWriteSame16 && cdb[1]&1 != 0 {
		return 0
	}
	return blockBytes
}

// compareData returns the Data-Out length of COMPARE AND WRITE: the data to compare, followed by the data to write.
func compareData(cdb []byte, blockBytes int64) int64 { return 2 * int64(cdb[13]) * blockBytes }

var (
	usage6    = []byte{0x1f, 0xff, 0xff, 0xff, 0x04}
	usage10   = []byte{0xf8, 0xff, 0xff, 0xff, 0xff, 0x3f, 0xff, 0xff, 0x04}
	usage12   = []byte{0xf8, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x3f, 0x04}
	usage16   = []byte{0xf8, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x3f, 0x04}
	usageList = []byte{0x1f, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04}
)

func with(usage []byte, at int, v byte) []byte {
	u := append([]byte(nil), usage...)
	u[at-1] = v
	return u
}

func init() {
	commands = []commandSpec{
		{opTestUnitReady, -1, 6, unreserved, []byte{0, 0, 0, 0, 0x04}, nil, func(*commandCall) {}},
		{opRequestSense, -1, 6, always | unreserved | spc2, []byte{0x01, 0, 0, 0xff, 0x04}, nil,
			(*commandCall).requestSense},
		{opRead6, -1, 6, reads, usage6, nil, (*commandCall).read},
		{opWrite6, -1, 6, writes, usage6, data, (*commandCall).write},
		{opInquiry, -1, 6, always | unreserved | spc2, []byte{0x01, 0xff, 0xff, 0xff, 0x04}, nil,
			(*commandCall).inquiry},
		{opModeSelect6, -1, 6, writes, []byte{0x11, 0, 0, 0xff, 0x04}, listLength(at4), (*commandCall).modeSelect},
		{opReserve6, -1, 6, 0, []byte{0, 0, 0, 0, 0x04}, nil, (*commandCall).reserve},
		{opRelease6, -1, 6, spc2, []byte{0, 0, 0, 0, 0x04}, nil, (*commandCall).release},
		{opModeSense6, -1, 6, reads, []byte{0x08, 0xff, 0xff, 0xff, 0x04}, nil, (*commandCall).modeSense},
		{opStartStop, -1, 6, reads, []byte{0x01, 0, 0x0f, 0xf7, 0x04}, nil, (*commandCall).startStop},
		{opSendDiagnostic, -1, 6, writes, []byte{0xf4, 0, 0xff, 0xff, 0x04}, nil, (*commandCall).sendDiagnostic},
		{opPreventAllow, -1, 6, reads, []byte{0, 0, 0, 0x03, 0x04}, nil, (*commandCall).preventAllow},
		{opReadCapacity10, -1, 10, unreserved, []byte{0, 0xff, 0xff, 0xff, 0xff, 0, 0, 0x01, 0x04}, nil,
			(*commandCall).readCapacity10},
		{opRead10, -1, 10, reads, usage10, nil, (*commandCall).read},
		{opWrite10, -1, 10, writes, usage10, data, (*commandCall).write},
		{opWriteVerify10, -1, 10, writes, with(usage10, 1, 0xf6), data, (*commandCall).write},
		{opVerify10, -1, 10, reads | pieces, with(usage10, 1, 0xf6), verifyData, (*commandCall).verify},
		{opPrefetch10, -1, 10, reads, with(usage10, 1, 0x02), nil, (*commandCall).prefetch},
		{opSyncCache10, -1, 10, writes, with(usage10, 1, 0x02), nil, (*commandCall).syncCache},
		{opWriteSame10, -1, 10, writes | pieces, with(usage10, 1, 0xf8), oneBlock, (*commandCall).writeSame},
		{opUnmap, -1, 10, writes | compound, []byte{0x01, 0, 0, 0, 0, 0x3f, 0xff, 0xff, 0x04}, listLength(at7),
			(*commandCall).unmap},
		{opModeSelect10, -1, 10, writes, []byte{0x11, 0, 0, 0, 0, 0, 0xff, 0xff, 0x04}, listLength(at7),
			(*commandCall).modeSelect},
		{opReserve10, -1, 10, 0, []byte{0, 0, 0, 0, 0, 0, 0, 0, 0x04}, nil, (*commandCall).reserve},
		{opRelease10, -1, 10, spc2, []byte{0, 0, 0, 0, 0, 0, 0, 0, 0x04}, nil, (*commandCall).release},
		{opModeSense10, -1, 10, reads, []byte{0x18, 0xff, 0xff, 0, 0, 0, 0xff, 0xff, 0x04}, nil,
			(*commandCall).modeSense},
		{opPersistentIn, prReadKeys, 10, unreserved, persistentUsage, nil, (*commandCall).persistentIn},
		{opPersistentIn, prReadReservation, 10, unreserved, persistentUsage, nil, (*commandCall).persistentIn},
		{opPersistentIn, prReportCapabilities, 10, unreserved, persistentUsage, nil, (*commandCall).persistentIn},
		{opPersistentIn, prReadFullStatus, 10, unreserved, persistentUsage, nil, (*commandCall).persistentIn},
	}
	for action := prRegister; action <= prRegisterMove; action++ {
		commands = append(commands, commandSpec{opPersistentOut, action, 10, unreserved,
			[]byte{0x1f, 0xff, 0, 0, 0xff, 0xff, 0xff, 0xff, 0x04}, listLength(at5), (*commandCall).persistentOut})
	}
	commands = append(commands, []commandSpec{
		{opExtendedCopy, actCopyLID1, 16, writes | pieces,
			[]byte{0x1f, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04}, listLength(at10),
			(*commandCall).extendedCopy},
		{opCopyResults, actCopyStatus, 16, unreserved, copyResultsUsage, nil, (*commandCall).copyResults},
		{opCopyResults, actCopyReceiveData, 16, unreserved, copyResultsUsage, nil, (*commandCall).copyResults},
		{opCopyResults, actCopyParameters, 16, unreserved, copyResultsUsage, nil, (*commandCall).copyResults},
		{opCopyResults, actCopyFailedDetail, 16, unreserved, copyResultsUsage, nil, (*commandCall).copyResults},
		{opRead16, -1, 16, reads, usage16, nil, (*commandCall).read},
		{opCompareAndWrite, -1, 16, writes | compound, with(with(with(with(usage16, 10, 0), 11, 0), 12, 0), 13, 0xff),
			compareData, (*commandCall).compareAndWrite},
		{opWrite16, -1, 16, writes, usage16, data, (*commandCall).write},
		{opOrWrite16, -1, 16, writes | compound, usage16, data, (*commandCall).orWrite},
		{opWriteVerify16, -1, 16, writes, with(usage16, 1, 0xf6), data, (*commandCall).write},
		{opVerify16, -1, 16, reads | pieces, with(usage16, 1, 0xf6), verifyData, (*commandCall).verify},
		{opPrefetch16, -1, 16, reads, with(usage16, 1, 0x02), nil, (*commandCall).prefetch},
		{opSyncCache16, -1, 16, writes, with(usage16, 1, 0x02), nil, (*commandCall).syncCache},
		{opWriteSame16, -1, 16, writes | pieces, with(usage16, 1, 0xf9), oneBlock, (*commandCall).writeSame},
		{opServiceIn16, actReadCapacity16, 16, unreserved, with(with(usage16, 1, 0x1f), 14, 0x01), nil,
			(*commandCall).readCapacity16},
		{opServiceIn16, actGetLBAStatus, 16, reads, with(with(usage16, 1, 0x1f), 14, 0), nil, (*commandCall).lbaStatus},
		{opReportLUNs, -1, 12, always | unreserved | spc2, []byte{0, 0xff, 0, 0, 0, 0xff, 0xff, 0xff, 0xff, 0, 0x04},
			nil, (*commandCall).reportLUNs},
		{opMaintenanceIn, actReportGroups, 12, unreserved, with(usageList, 1, 0xff), nil, (*commandCall).reportGroups},
		{opMaintenanceIn, actReportOpcodes, 12, unreserved,
			[]byte{0x1f, 0x87, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0, 0x04}, nil, (*commandCall).reportOpcodes},
		{opMaintenanceIn, actReportTaskMgmt, 12, unreserved, with(usageList, 2, 0x80), nil,
			(*commandCall).reportTaskMgmt},
		{opMaintenanceOut, actSetGroups, 12, writes, with(usageList, 1, 0x1f), listLength(groupList),
			(*commandCall).setGroups},
		{opRead12, -1, 12, reads, usage12, nil, (*commandCall).read},
		{opWrite12, -1, 12, writes, usage12, data, (*commandCall).write},
		{opWriteVerify12, -1, 12, writes, with(usage12, 1, 0xf6), data, (*commandCall).write},
		{opVerify12, -1, 12, reads | pieces, with(usage12, 1, 0xf6), verifyData, (*commandCall).verify},
	}...)
	for i := range byOpcode {
		byOpcode[i] = -1
	}
	for i := len(commands) - 1; i >= 0; i-- {
		byOpcode[commands[i].opcode] = i
	}
}
