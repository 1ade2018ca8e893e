package server

import (
	"github.com/prometheus/client_golang/prometheus"

	"firn.io/firn/cluster/coordinator"
	"firn.io/firn/cluster/node"
	"firn.io/firn/gateway"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/daemon"
	"firn.io/firn/internal/vfs"
	"firn.io/firn/nbd"
	"firn.io/firn/nbd/wire"
)

var (
	diskWritten = daemon.Describe("disk_written_bytes_total",
		"Bytes written to disk, by class of file: log, index, other.", "node", "class")
	diskRead   = daemon.Describe("disk_read_bytes_total", "Bytes read from disk.", "node", "class")
	diskReads  = daemon.Describe("disk_reads_total", "Read calls on files.", "node", "class")
	diskSyncs  = daemon.Describe("disk_syncs_total", "Syncs of files and folders.", "node", "class")
	diskSize   = daemon.Describe("disk_size_bytes", "What Firn may fill of the disk.", "node", "disk")
	diskTaken  = daemon.Describe("disk_taken_bytes", "What is taken of it.", "node", "disk")
	diskLive   = daemon.Describe("disk_live_bytes", "Live data.", "node", "disk")
	diskLogOut = daemon.Describe("disk_log_written_bytes_total",
		"Bytes that the log wrote: batch (entries and all headers), moved (survivors of collection), zeroed (spare segments, ahead of their use).",
		"node", "disk", "what")
	diskPending = daemon.Describe("disk_pending_updates", "Updates of the index that no checkpoint holds yet.",
		"node", "disk")
	diskLog   = daemon.Describe("disk_log_bytes", "What the Raft logs claim.", "node", "disk")
	diskSpace = daemon.Describe("disk_room_bytes",
		"What live data and logs may take of it: watermarks count from this.", "node", "disk")
	diskState = daemon.Describe("disk_state",
		"1 ok, 2 filling (75 %), 3 slow (85 %), 4 full (90 %: new data are refused), 5 failed.", "node", "disk")
	diskCorrupt = daemon.Describe("disk_corrupt_reads_total", "Reads and moves of blocks that failed their checksums.",
		"node", "disk")
	diskCorruptSegments = daemon.Describe("disk_rotten_segments",
		"Segments of the log with headers that cannot be read: they are rewritten.", "node", "disk")
	diskRewritten = daemon.Describe("disk_rewritten_segments_total",
		"Segments with rotten headers that were rewritten and set free.", "node", "disk")
	diskReserve = daemon.Describe("disk_reserve_bytes",
		"Room held back for the index and for a start when others have filled the file system: drawn on then.",
		"node", "disk")
	diskFailed   = daemon.Describe("disk_failed", "1: the disk failed and takes no part.", "node", "disk")
	nodeReplicas = daemon.Describe("node_replicas", "Replicas on the node.", "node")
	nodeMissing  = daemon.Describe("node_missing_replicas",
		"Replicas that the cluster gives the node, and that are not on its usable disks.", "node")
	nodeLeading     = daemon.Describe("node_leading", "Groups that the node leads.", "node")
	nodeMaintenance = daemon.Describe("node_upkeep_total", "Work in the background.", "node", "what")
	catchups        = daemon.Describe("catchup_total",
		"Replicas filled from another one's state, by event: begun, done, failed_attempt; and views given to others.",
		"node", "event")
	catchupBytes = daemon.Describe("catchup_bytes_total", "Data of such replicas, in: taken, out: given.",
		"node", "direction")
	catchupNow    = daemon.Describe("catchup_replicas", "Replicas that are being filled, or wait for it.", "node")
	catchupChunks = daemon.Describe("catchup_chunks_left", "Chunks that these still lack, as far as known.", "node")
	catchupLeft   = daemon.Describe("catchup_seconds_left",
		"The longest time that one of them will take at its pace until now.", "node")
	nodeRetired = daemon.Describe("node_retired_replicas",
		"Replicas that were replaced, and whose data is still to be removed.", "node")
	coordLeading = daemon.Describe("coordinator_leading", "1: the coordinator runs here.", "node")
	coordGroups  = daemon.Describe("coordinator_groups",
		"Groups, by state: all, degraded (a replica is not there, not well, or being replaced), stuck (no majority: I/O waits). Only where the coordinator runs.",
		"node", "state")
	coordRepairs = daemon.Describe("coordinator_repairs_total", "Replacements of replicas, by event: ordered, given_up.",
		"node", "event")
	nodeNoSpace   = daemon.Describe("node_no_space_total", "Writes refused for want of room.", "node")
	nodeScrubbed  = daemon.Describe("node_scrubbed_bytes_total", "Bytes read only to find blocks that have rotted.", "node")
	nodeCorrupt   = daemon.Describe("node_corrupt_reads_total", "Reads that failed their checksums.", "node")
	volumeWritten = daemon.Describe("volume_written_bytes_total", "Bytes that clients wrote.", "volume")
	volumeRead    = daemon.Describe("volume_read_bytes_total", "Bytes that clients read.", "volume")
	volumeOps     = daemon.Describe("volume_operations_total", "Operations of clients.", "volume", "operation")
	volumeZeroed  = daemon.Describe("volume_zeroed_bytes_total", "Bytes that clients trimmed or made zero.", "volume")
	volumeEdges   = daemon.Describe("volume_edge_reads_total", "Blocks read for the sake of unaligned changes.", "volume")
	volumeWaited  = daemon.Describe("volume_waited_total", "Changes that waited for another one of the same blocks.",
		"volume")
	volumeHeld = daemon.Describe("volume_held_seconds_total",
		"Time in which requests were held back: by the volume's limit, or by busy disks.", "volume", "by")
	volumeLeft = daemon.Describe("volume_abandoned_total", "Operations whose client was gone before they ended.",
		"volume")
	volumeJoined = daemon.Describe("volume_joined_zeroes_total",
		"Large trims and zeroes (requests) that were carried out together (joins).", "volume", "what")
	volumeClients = daemon.Describe("volume_clients", "Clients connected here.", "volume")
	nbdOpen       = daemon.Describe("nbd_connections", "Open NBD connections.")
	nbdAccepted   = daemon.Describe("nbd_accepted_total", "Accepted NBD connections.")
	nbdBad        = daemon.Describe("nbd_bad_connections_total", "Connections that ended for a reason.", "reason")
	nbdEncrypted  = daemon.Describe("nbd_tls_total", "NBD connections that started TLS.")
	nbdInFlight   = daemon.Describe("nbd_in_flight_bytes", "Payload that NBD connections hold.")
	nbdRequests   = daemon.Describe("nbd_requests_total", "NBD requests.", "command")
	nbdErrors     = daemon.Describe("nbd_errors_total", "NBD errors.", "errno")
)

// nodeMetrics returns the metrics of a node. status asks for the node's status on its loop.
func nodeMetrics(id string, fs vfs.FS, status func() (node.Status, bool)) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		for c := vfs.Class(0); c < vfs.NumClasses; c++ {
			n := fs.Counts(c)
			emit(diskWritten, prometheus.CounterValue, float64(n.WrittenBytes), id, c.String())
			emit(diskRead, prometheus.CounterValue, float64(n.ReadBytes), id, c.String())
			emit(diskReads, prometheus.CounterValue, float64(n.Reads), id, c.String())
			emit(diskSyncs, prometheus.CounterValue, float64(n.Syncs), id, c.String())
		}
		s, ok := status()
		if !ok {
			return
		}
		for _, d := range s.Disks {
			disk := d.ID.String()
			if d.ID == (block.DiskID{}) {
				disk = d.Dir // the disk was rejected before its id was known
			}
			failed := 0.0
			if d.Failed != "" {
				failed = 1
			}
			emit(diskSize, prometheus.GaugeValue, float64(d.SizeBytes), id, disk)
			emit(diskTaken, prometheus.GaugeValue, float64(d.TakenBytes), id, disk)
			emit(diskLive, prometheus.GaugeValue, float64(d.LiveBytes), id, disk)
			emit(diskLog, prometheus.GaugeValue, float64(d.LogBytes), id, disk)
			emit(diskLogOut, prometheus.CounterValue, float64(d.Log.BatchBlocks-d.Log.MoveBlocks)*block.Size, id, disk,
				"batch")
			emit(diskLogOut, prometheus.CounterValue, float64(d.Log.MoveBlocks)*block.Size, id, disk, "moved")
			emit(diskLogOut, prometheus.CounterValue, float64(d.Log.ZeroedBytes), id, disk, "zeroed")
			emit(diskPending, prometheus.GaugeValue, float64(d.Pending), id, disk)
			emit(diskSpace, prometheus.GaugeValue, float64(d.Health.FreeBytes), id, disk)
			emit(diskState, prometheus.GaugeValue, float64(d.Health.State), id, disk)
			emit(diskCorrupt, prometheus.CounterValue, float64(d.Health.Corrupt), id, disk)
			emit(diskCorruptSegments, prometheus.GaugeValue, float64(d.CorruptSegments), id, disk)
			emit(diskRewritten, prometheus.CounterValue, float64(d.Log.Rewritten), id, disk)
			emit(diskReserve, prometheus.GaugeValue, float64(d.ReserveBytes), id, disk)
			emit(diskFailed, prometheus.GaugeValue, failed, id, disk)
		}
		emit(nodeReplicas, prometheus.GaugeValue, float64(len(s.Replicas)), id)
		emit(nodeMissing, prometheus.GaugeValue, float64(s.Missing), id)
		emit(nodeLeading, prometheus.GaugeValue, float64(s.Leading()), id)
		emit(nodeRetired, prometheus.GaugeValue, float64(s.Retired), id)
		emit(nodeNoSpace, prometheus.CounterValue, float64(s.Counters.NoSpace), id)
		emit(nodeScrubbed, prometheus.CounterValue, float64(s.Counters.Scrubbed), id)
		emit(nodeCorrupt, prometheus.CounterValue, float64(s.Counters.CorruptReads), id)
		emitCatchUp(emit, id, &s)
		emitTier(emit, id, &s)
		for _, u := range []struct {
			what string
			n    uint64
		}{
			{"checkpoint", s.Counters.Checkpoints}, {"flush", s.Counters.Flushes},
			{"truncation", s.Counters.Truncations},
			{"moved_run", s.Counters.Moved}, {"reaper_job", s.Counters.Reaped}, {"replica_removed", s.Counters.Removed},
			{"reconciled", s.Counters.Reconciled}, {"lead_asked", s.Counters.LeadsRequested},
			{"handover", s.Counters.Handovers},
			{"mended_block", s.Counters.Repaired}, {"gathered_block", s.Counters.Defragmented},
		} {
			emit(nodeMaintenance, prometheus.CounterValue, float64(u.n), id, u.what)
		}
	}
}

// coordinatorMetrics returns the metrics of a node's Coordinator, whether or not it is the elected one.
func coordinatorMetrics(id string, status func() (coordinator.Status, bool)) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		s, ok := status()
		if !ok {
			return
		}
		leading := 0.0
		if s.Leading {
			leading = 1
			emit(coordGroups, prometheus.GaugeValue, float64(s.Groups), id, "all")
			emit(coordGroups, prometheus.GaugeValue, float64(s.Degraded), id, "degraded")
			emit(coordGroups, prometheus.GaugeValue, float64(s.Stuck), id, "stuck")
		}
		emit(coordLeading, prometheus.GaugeValue, leading, id)
		emit(coordRepairs, prometheus.CounterValue, float64(s.Ordered), id, "ordered")
		emit(coordRepairs, prometheus.CounterValue, float64(s.GivenUp), id, "given_up")
	}
}

func emitCatchUp(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string), id string, s *node.Status) {
	c := &s.Counters
	emit(catchups, prometheus.CounterValue, float64(c.Copies), id, "begun")
	emit(catchups, prometheus.CounterValue, float64(c.CopiesDone), id, "done")
	emit(catchups, prometheus.CounterValue, float64(c.CopyFailures), id, "failed_attempt")
	emit(catchups, prometheus.CounterValue, float64(c.CopyViews), id, "view")
	emit(catchupBytes, prometheus.CounterValue, float64(c.CopyBytesIn), id, "in")
	emit(catchupBytes, prometheus.CounterValue, float64(c.CopyBytesOut), id, "out")
	replicas, chunks, left := 0, 0, 0.0
	for _, r := range s.Replicas {
		if r.Copy != nil {
			replicas++
			chunks += r.Copy.Total - r.Copy.Done
			left = max(left, r.Copy.Left.Seconds())
		}
	}
	emit(catchupNow, prometheus.GaugeValue, float64(replicas), id)
	emit(catchupChunks, prometheus.GaugeValue, float64(chunks), id)
	emit(catchupLeft, prometheus.GaugeValue, left, id)
}

func gatewayMetrics(g *gateway.Gateway, server *nbd.Server) daemon.Collector {
	return func(emit func(*prometheus.Desc, prometheus.ValueType, float64, ...string)) {
		for _, v := range g.Volumes() {
			name := v.Geometry.Name
			emit(volumeWritten, prometheus.CounterValue, float64(v.Stats.WrittenBytes), name)
			emit(volumeRead, prometheus.CounterValue, float64(v.Stats.ReadBytes), name)
			emit(volumeOps, prometheus.CounterValue, float64(v.Stats.Reads), name, "read")
			emit(volumeOps, prometheus.CounterValue, float64(v.Stats.Writes), name, "write")
			emit(volumeOps, prometheus.CounterValue, float64(v.Stats.Zeroes), name, "zero")
			emit(volumeOps, prometheus.CounterValue, float64(v.Stats.Flushes), name, "flush")
			emit(volumeZeroed, prometheus.CounterValue, float64(v.Stats.ZeroedBytes), name)
			emit(volumeEdges, prometheus.CounterValue, float64(v.Stats.EdgeReads), name)
			emit(volumeWaited, prometheus.CounterValue, float64(v.Stats.Waited), name)
			emit(volumeHeld, prometheus.CounterValue, v.Stats.Limited.Seconds(), name, "limit")
			emit(volumeHeld, prometheus.CounterValue, v.Stats.Crowded.Seconds(), name, "disks")
			emit(volumeLeft, prometheus.CounterValue, float64(v.Stats.Abandoned), name)
			emit(volumeJoined, prometheus.CounterValue, float64(v.Stats.Joined), name, "requests")
			emit(volumeJoined, prometheus.CounterValue, float64(v.Stats.Joins), name, "joins")
			emit(volumeClients, prometheus.GaugeValue, float64(v.Clients), name)
		}
		s := server.Stats()
		emit(nbdOpen, prometheus.GaugeValue, float64(s.Connections))
		emit(nbdAccepted, prometheus.CounterValue, float64(s.Accepted))
		emit(nbdEncrypted, prometheus.CounterValue, float64(s.Encrypted))
		emit(nbdInFlight, prometheus.GaugeValue, float64(s.InFlightBytes))
		emit(nbdBad, prometheus.CounterValue, float64(s.Refused), "refused")
		emit(nbdBad, prometheus.CounterValue, float64(s.HandshakeFailures), "handshake")
		emit(nbdBad, prometheus.CounterValue, float64(s.Violations), "violation")
		emit(nbdBad, prometheus.CounterValue, float64(s.Superseded), "superseded")
		emit(nbdBad, prometheus.CounterValue, float64(s.Moved), "moved")
		for c, n := range s.Requests {
			emit(nbdRequests, prometheus.CounterValue, float64(n), wire.Command(c).String())
		}
		for i, n := range s.Errors {
			emit(nbdErrors, prometheus.CounterValue, float64(n), wire.Errnos[i].String())
		}
	}
}
