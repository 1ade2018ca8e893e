package doctor

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/client"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/configfile"
	"firn.io/firn/internal/textfile"
)

func answerOf[Q any, A proto.Message](name string, call func(context.Context, Q, ...grpc.CallOption) (A, error),
	request Q) part {
	return part{"cluster/" + name + ".json", func(ctx context.Context) ([]byte, error) {
		answer, err := call(ctx, request)
		if err != nil {
			return nil, err
		}
		return json.MarshalIndent(apijson.Plain(answer), "", "  ")
	}}
}

// clusterParts uses only calls whose answers never have a secret.
func clusterParts(c *client.Client) []part {
	channels := func(ctx context.Context, r *api.ListChannelsRequest,
		_ ...grpc.CallOption) (*api.ListChannelsResponse, error) {
		all, err := c.Notify.ListChannels(ctx, r)
		for _, channel := range all.GetChannels() {
			channel.Server, channel.To = "", nil // some services have their key in the host's name
		}
		return all, err
	}
	return []part{
		answerOf("status", c.Admin.Status, &api.StatusRequest{}),
		answerOf("activity", c.Admin.Activity, &api.ActivityRequest{}),
		answerOf("servers", c.Servers.ListServers, &api.ListServersRequest{}),
		answerOf("scrubs", c.Scrubs.List, &api.ScrubRequest{}),
		answerOf("jobs", c.Jobs.ListJobs, &api.ListJobsRequest{PageSize: maxListed}),
		answerOf("snapshots", c.Snapshots.ListSnapshots, &api.ListSnapshotsRequest{PageSize: maxListed}),
		answerOf("trash", c.Trash.List, &api.ListTrashRequest{PageSize: maxListed}),
		answerOf("stores", c.Stores.ListStores, &api.ListStoresRequest{}),
		answerOf("quotas", c.Quotas.ListQuotas, &api.ListQuotasRequest{}),
		answerOf("iscsi-targets", c.ISCSI.ListTargets, &api.ListTargetsRequest{}),
		answerOf("iscsi-sessions", c.ISCSI.ListSessions, &api.ListSessionsRequest{}),
		answerOf("audit", c.Audit.ListAudit, &api.ListAuditRequest{Limit: maxListed}),
		answerOf("channels", channels, &api.ListChannelsRequest{}),
	}
}

func (p *checkSubject) machineParts() []part {
	return []part{{"machine/system.txt", p.system}, {"machine/settings.txt", p.settings},
		{"machine/files.txt", p.files}, {"machine/metrics.txt", p.metrics}, {"machine/journal.txt", journal}}
}

func (p *checkSubject) system(context.Context) ([]byte, error) {
	out := fmt.Appendf(nil, "%s, %s, %d processors\n", runtime.Version(), runtime.GOARCH, runtime.NumCPU())
	for _, name := range strings.Fields(`/etc/os-release /proc/version /proc/uptime /proc/loadavg /proc/meminfo
		/proc/pressure/cpu /proc/pressure/io /proc/pressure/memory /proc/partitions /proc/diskstats /proc/net/dev`) {
		if text, err := textfile.ReadRaw(p.path(name)); err == nil {
			out = fmt.Appendf(out, "\n# %s\n%s", name, text)
		}
	}
	return out, nil
}

// settings lists what the files of settings say, without their comments, and the names of Firn's variables.
func (p *checkSubject) settings(context.Context) (out []byte, _ error) {
	for _, path := range []string{p.SettingsFile, p.path("/etc/firn/up.yaml"), p.path("/etc/firn/node.yaml"),
		p.path("/etc/firn/gateway.yaml")} {
		if !exists(path) {
			continue
		}
		out = fmt.Appendf(out, "# %s\n", path)
		text, unread := textfile.Read(path)
		file, unparsed := configfile.Parse(text)
		if unread != nil || unparsed != nil { // the parser's error may quote a line
			out = append(out, "it cannot be read\n"...)
		}
		for _, key := range slices.Sorted(maps.Keys(file)) {
			var value any
			if node := file[key]; secretName.MatchString(key) || node.Decode(&value) != nil {
				value = withheld
			}
			out = fmt.Appendf(out, "%s: %v\n", key, value)
		}
	}
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "FIRN_") {
			out = fmt.Appendf(out, "# %s is set\n", name)
		}
	}
	return out, nil
}

// files lists the names and sizes of the files of the disks. It opens none.
func (p *checkSubject) files(ctx context.Context) (out []byte, _ error) {
	for _, dir := range p.dirs {
		listed := 0
		err := filepath.WalkDir(dir+"/", func(path string, entry fs.DirEntry, err error) error {
			if listed++; listed > maxListed {
				out = append(out, "and more\n"...)
				return fs.SkipAll
			}
			if err != nil {
				out = fmt.Appendln(out, err)
			} else if info, err := entry.Info(); err == nil {
				out = fmt.Appendf(out, "%v %12d %q\n", info.Mode(), info.Size(), path)
			}
			return ctx.Err()
		})
		if err != nil {
			return nil, err
		}
	}
	return out, nil
}

func (p *checkSubject) metrics(ctx context.Context) ([]byte, error) {
	if p.HTTP == "" {
		return nil, fmt.Errorf("--http is empty")
	}
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+p.HTTP+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	answer, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(r)
	if err != nil {
		return nil, err
	}
	defer answer.Body.Close()
	text, err := io.ReadAll(io.LimitReader(answer.Body, maxPartBytes))
	if err == nil && !strings.Contains(string(text), "# TYPE firn_") { // another program may have the port
		err = fmt.Errorf("%s answers %d, without metrics of Firn", p.HTTP, answer.StatusCode)
	}
	return text, err
}

func journal(ctx context.Context) ([]byte, error) {
	cmd := exec.CommandContext(ctx, "journalctl", "--unit=firn*", fmt.Sprint("--lines=", maxListed), "--utc",
		"--output=short-iso-precise", "--no-pager")
	cmd.WaitDelay = hangTime
	text, err := cmd.CombinedOutput()
	if err != nil {
		return nil, fmt.Errorf("journalctl: %w; it needs root, and Firn under systemd. Attach the log yourself", err)
	}
	return text, nil
}
