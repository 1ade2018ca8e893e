package health

import (
	"fmt"

	"firn.io/firn/api"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// filesProblems reports file systems that have no server, no standby or no room. A file system whose
// servers were all stopped cleanly is out of use, and is not reported.
func filesProblems(all []*api.FileSystem) (out []*api.Problem) {
	warn := func(code, remedy, format string, args ...any) {
		out = append(out, &api.Problem{Code: code, Severity: api.SeverityWarning, What: fmt.Sprintf(format, args...),
			Remedy: remedy})
	}
	for _, f := range all {
		serve := "`firn fs serve " + f.Name + "`"
		s := f.Serving()
		if s == nil {
			if len(f.HostsIn(api.FilesStopped)) < len(f.Servers) {
				warn(api.ProblemFileSystemUnserved,
					"`firn fs show "+f.Name+"` asks its servers; if none runs, start "+serve,
					"no machine reports that it serves file system %s, so programs that use it may be waiting", f.Name)
			}
			continue
		}
		if len(f.HostsIn(api.FilesStandby)) == 0 {
			warn(api.ProblemFileSystemWithoutStandby,
				"run "+serve+" on another machine", "file system %s has a single server: programs wait if %s is lost",
				f.Name, textfmt.Printable(s.Host))
		}
		if api.NearlyFull(s.SizeBytes, s.FreeBytes) {
			warn(api.ProblemFileSystemFull,
				"delete files, or run `firn fs resize "+f.Name+" SIZE`", "file system %s has only %s free", f.Name,
				units.FormatSize(s.FreeBytes))
		}
	}
	return out
}
