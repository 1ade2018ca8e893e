package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/progress"
	"firn.io/firn/internal/units"
)

func allReads(c *api.CacheStats) uint64 {
	return c.MemoryReads + c.SsdReads + c.ReadaheadReads + c.ClusterReads
}

func percent(part, all uint64) float64 {
	if all == 0 {
		return 0
	}
	return 100 * float64(part) / float64(all)
}

// cacheLine returns the line about the cache in `firn status`.
func cacheLine(c *api.CacheStats) string {
	if c.MemoryBytes == 0 {
		return "no cache"
	}
	return fmt.Sprintf("cache: %s held of %s, %.0f%% of reads came from it; `firn cache stats` tells more",
		units.FormatSize(c.HeldBytes+c.SsdHeldBytes), units.FormatSize(c.RoomBytes+c.SsdBytes),
		percent(c.MemoryReads+c.SsdReads, allReads(c)))
}

func writeCache(w io.Writer, r *api.CacheResponse) {
	c := r.Stats
	if c.GetMemoryBytes() == 0 {
		fmt.Fprintf(w, "gateway %s has no cache: it was started with --memory 0 or --strict-reads\n", r.Gateway)
		return
	}
	fmt.Fprintf(w, "gateway %s\n\n", r.Gateway)
	fmt.Fprintln(w, "ANSWERED BY\tREADS\tSHARE\tHOLDS\tOF")
	for _, l := range []struct {
		name       string
		reads      uint64
		held, room int64
	}{{"memory", c.MemoryReads, c.HeldBytes, c.RoomBytes}, {"SSD", c.SsdReads, c.SsdHeldBytes, c.SsdBytes},
		{"readahead", c.ReadaheadReads, 0, 0}, {"cluster", c.ClusterReads, 0, 0}} {
		held, room := "-", "-"
		if l.room > 0 {
			held, room = units.FormatSize(l.held), units.FormatSize(l.room)
		}
		fmt.Fprintf(w, "%s\t%d\t%.0f%%\t%s\t%s\n", l.name, l.reads, percent(l.reads, allReads(c)), held, room)
	}
	fmt.Fprintf(w, "\nevicted from memory: %s; written to the SSD: %s; damaged blocks: %d\n",
		units.FormatSize(int64(c.EvictedBlocks)*block.Size), units.FormatSize(int64(c.SsdWrittenBytes)),
		c.DamagedBlocks+c.SsdDamagedBlocks)
	fmt.Fprintf(w, "readahead fetched %s, of which clients read %s (%.0f%%)\n",
		units.FormatSize(int64(c.ReadaheadFetchedBytes)), units.FormatSize(int64(c.ReadaheadUsedBytes)),
		percent(c.ReadaheadUsedBytes, c.ReadaheadFetchedBytes))
	if len(r.Volumes) == 0 {
		return
	}
	fmt.Fprintln(w, "\nATTACHED VOLUME\tREADS\tFROM MEMORY")
	for _, vol := range r.Volumes {
		fmt.Fprintf(w, "%s\t%d\t%.0f%%\n", vol.Name, vol.Reads, percent(vol.MemoryReads, vol.Reads))
	}
}

// Cache returns `firn cache` with its subcommands.
func Cache(r *console.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "cache", Short: "Show, warm and drop what a gateway caches"}
	r.Flags(cmd)
	cmd.AddCommand(cacheStats(r), cacheDrop(r), cacheWarm(r))
	return cmd
}

func cacheStats(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "stats", Short: "Show what the gateway's cache holds, and how many reads it answers", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			answer, err := call(cmd.Context(), r, "asking for the cache", r.API().Admin.Cache, &api.CacheRequest{})
			if err != nil {
				return err
			}
			return r.Print(JSON(answer), func(w io.Writer) { writeCache(w, answer) })
		},
	}
}

func cacheDrop(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "drop [NAME]", Short: "Empty the gateway's cache, or drop one volume from it", Args: cobra.MaximumNArgs(1),
		Long: `Empty the gateway's cache, or drop one volume from it. No data is lost: the next reads
come from the cluster, and fill the cache again. The blocks of a single dropped volume
still count in "firn cache stats" until other blocks replace them.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &api.DropCacheRequest{}
			if len(args) == 1 {
				if req.Volume = args[0]; req.Volume == "" {
					return block.Errorf(block.Invalid,
						"the name is empty: name a volume, or leave the name out to drop everything")
				}
			}
			answer, err := call(cmd.Context(), r, "dropping the cache", r.API().Admin.DropCache, req)
			if err != nil {
				return err
			}
			v := struct {
				Volume  string `json:"volume"`
				Volumes uint32 `json:"volumes"`
			}{req.Volume, answer.Volumes}
			return r.Print(v, func(w io.Writer) {
				if v.Volume == "" {
					fmt.Fprintln(w, "the cache is empty")
				} else {
					fmt.Fprintf(w, "the cache holds nothing of %s\n", v.Volume)
				}
			})
		},
	}
}

// warmView is the result of `firn cache warm`.
type warmView struct {
	Volume      string `json:"volume"`
	WarmedBytes int64  `json:"warmed_bytes"`
	// Complete means that all data of the volume were read. Otherwise the cache was too small.
	Complete bool `json:"complete"`
}

func cacheWarm(r *console.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "warm NAME", Short: "Read a volume's data into the gateway's cache", Args: cobra.ExactArgs(1),
		Long: `Read a volume's data into the gateway's cache, starting at the beginning, until all data
is read or the cache is full. Holes are skipped. Ctrl-C stops it. The data stays cached
even after the volume is detached, unless another gateway takes the volume.

--timeout bounds each request, not the whole command.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			w := warming{name: args[0], begun: time.Now()}
			for !w.done() {
				var answer *api.WarmCacheResponse
				err := r.Call(cmd.Context(), "warming the cache",
					func(ctx context.Context, rpc api.AdminClient) (err error) {
						if w.data == nil {
							w.measure(rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: cmp.Or(w.id, w.name)}))
						}
						answer, err = rpc.WarmCache(ctx, &api.WarmCacheRequest{Volume: cmp.Or(w.id, w.name),
							From: w.next, MostBytes: w.room - w.warmed})
						return err
					})
				if cmd.Context().Err() != nil {
					r.Progress("")
					return block.Errorf(block.Canceled, "interrupted: %s of %s were read, and stay cached",
						units.FormatSize(w.warmed), w.name)
				}
				if err != nil {
					r.Progress("")
					return err
				}
				w.take(answer)
				r.Progress(w.progress(time.Now()))
			}
			r.Progress("")
			v := warmView{w.name, w.warmed, w.next >= w.size}
			return r.Print(v, func(out io.Writer) {
				fmt.Fprintf(out, "%s of %s are cached", units.FormatSize(v.WarmedBytes), v.Volume)
				if !v.Complete {
					fmt.Fprint(out, "; the cache has no room for more")
				}
				fmt.Fprintln(out)
			})
		},
	}
}

// warming is the state of a running `firn cache warm`.
type warming struct {
	name  string
	id    string // from the first answer on, so that a rename changes nothing
	begun time.Time
	data  *int64 // how much data the volume holds, or nil if unknown

	asked        bool
	next, size   int64
	warmed, room int64
}

// measure records how much data the volume holds. If that is unknown, the progress line omits the remaining time.
func (w *warming) measure(v *api.Volume, err error) {
	if err == nil && v.UsedBytes != nil {
		data := *v.UsedBytes + v.GetColdBytes()
		w.data = &data
	}
}

func (w *warming) take(a *api.WarmCacheResponse) {
	w.asked, w.id = true, a.Id
	w.next, w.size, w.room = a.Next, a.SizeBytes, a.RoomBytes
	w.warmed += a.WarmedBytes
}

func (w *warming) done() bool { return w.asked && (w.next >= w.size || w.warmed >= w.room) }

// progress returns the progress as a line for the terminal.
func (w *warming) progress(now time.Time) string {
	text := fmt.Sprintf("%s: %s read", w.name, units.FormatSize(w.warmed))
	if w.data == nil || w.warmed == 0 {
		return text
	}
	all := max(w.warmed, min(*w.data, w.room))
	return fmt.Sprintf("%s of %s, about %v left", text, units.FormatSize(all),
		progress.Left(now.Sub(w.begun), w.warmed, all))
}
