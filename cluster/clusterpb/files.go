package clusterpb

// The roles of a FileServer.
const (
	// FilesServing has the volume, and answers hosts.
	FilesServing = "serving"
	// FilesStandby is ready, and another machine has the volume.
	FilesStandby = "standby"
	// FilesWaiting is starting or stopping, or reaches no gateway.
	FilesWaiting = "waiting"
	// FilesStopped was stopped in order.
	FilesStopped = "stopped"
	// FilesGone no longer reports, or was replaced and has not said so yet.
	FilesGone = "gone"
)

// Serving returns the server that serves the file system, or nil.
func (f *FileSystem) Serving() *FileServer {
	if len(f.Servers) > 0 && f.Servers[0].Role == FilesServing {
		return f.Servers[0]
	}
	return nil
}

// HostsIn returns the machines whose server has a role.
func (f *FileSystem) HostsIn(role string) (out []string) {
	for _, s := range f.Servers {
		if s.Role == role {
			out = append(out, s.Host)
		}
	}
	return out
}

// NearlyFull reports whether a file system should get more room.
func NearlyFull(sizeBytes, freeBytes int64) bool { return freeBytes < sizeBytes/20 }
