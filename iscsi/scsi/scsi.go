// Package scsi implements a direct-access SCSI device (SPC-4, SBC-3) on top of a block.Device. It
// has nothing to do with networks: a transport passes in command descriptor blocks (CDBs) with the
// nexus that they came through, and carries data and answers.
//
// A [Unit] is a logical unit. It holds what its initiators share: the unit attentions of each I_T
// nexus, reservations, and mode parameters. Its methods may be called concurrently. Commands run in
// whatever order the transport starts them. If task attributes require an order (SAM-5), the
// transport must keep it.
//
// Everything that an initiator sends is checked. An invalid CDB or parameter list ends in CHECK CONDITION,
// never in a panic. No allocation is sized by a length that the initiator claims.
package scsi

// Status is the SCSI status of a command (SAM-5, 5.3).
type Status uint8

// The statuses that are used.
const (
	Good                Status = 0x00
	CheckCondition      Status = 0x02
	Busy                Status = 0x08
	ReservationConflict Status = 0x18
	TaskAborted         Status = 0x40
)

// The opcodes and service actions of SPC and SBC that this device supports.
const (
	opTestUnitReady     = 0x00
	opRequestSense      = 0x03
	opRead6             = 0x08
	opWrite6            = 0x0a
	opInquiry           = 0x12
	opModeSelect6       = 0x15
	opReserve6          = 0x16
	opRelease6          = 0x17
	opModeSense6        = 0x1a
	opStartStop         = 0x1b
	opSendDiagnostic    = 0x1d
	opPreventAllow      = 0x1e
	opReadCapacity10    = 0x25
	opRead10            = 0x28
	opWrite10           = 0x2a
	opWriteVerify10     = 0x2e
	opVerify10          = 0x2f
	opPrefetch10        = 0x34
	opSyncCache10       = 0x35
	opWriteSame10       = 0x41
	opUnmap             = 0x42
	opModeSelect10      = 0x55
	opReserve10         = 0x56
	opRelease10         = 0x57
	opModeSense10       = 0x5a
	opPersistentIn      = 0x5e
	opPersistentOut     = 0x5f
	opExtendedCopy      = 0x83
	opCopyResults       = 0x84
	opRead16            = 0x88
	opCompareAndWrite   = 0x89
	opWrite16           = 0x8a
	opOrWrite16         = 0x8b
	opWriteVerify16     = 0x8e
	opVerify16          = 0x8f
	opPrefetch16        = 0x90
	opSyncCache16       = 0x91
	opWriteSame16       = 0x93
	opServiceIn16       = 0x9e
	opReportLUNs        = 0xa0
	opMaintenanceIn     = 0xa3
	opMaintenanceOut    = 0xa4
	opRead12            = 0xa8
	opWrite12           = 0xaa
	opWriteVerify12     = 0xae
	opVerify12          = 0xaf
	actReadCapacity16   = 0x10
	actGetLBAStatus     = 0x12
	actReportGroups     = 0x0a
	actReportOpcodes    = 0x0c
	actReportTaskMgmt   = 0x0d
	actSetGroups        = 0x0a
	actCopyLID1         = 0x00
	actCopyStatus       = 0x00
	actCopyReceiveData  = 0x01
	actCopyParameters   = 0x03
	actCopyFailedDetail = 0x04
)

// Limits of one command, as VPD page B0 reports them.
const (
	// MaxTransferBytes limits the data of one read or write.
	MaxTransferBytes = 8 << 20
	// optimalBytes is the best size for the cluster: one Raft entry.
	optimalBytes = 1 << 20
	// maxWriteSameBytes limits WRITE SAME, which may have to write a pattern.
	maxWriteSameBytes = 16 << 20
	// maxUnmapRanges limits the number of descriptors of an UNMAP, but not the size of their
	// ranges.
	maxUnmapRanges = 256
	// maxCompareBlocks limits COMPARE AND WRITE.
	maxCompareBlocks = 128
	// maxParameterBytes limits every parameter list, but not the data of writes.
	maxParameterBytes = 64 << 10
	// maxInBytes limits every answer, but not the data of reads.
	maxInBytes = 64 << 10
)
