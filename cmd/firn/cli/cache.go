package cli

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/units"
)

// cacheLine returns the line about the cache in `firn status`.
func cacheLine(c *api.CacheStats) string {
	if c.MemoryBytes == 0 {
		return "no cache"
	}
	return fmt.Sprintf("cache: %s held of %s, %.0f%% of reads came from it; `firn cache status` tells more",
		units.FormatSize(c.HeldBytes+c.SsdHeldBytes), units.FormatSize(c.RoomBytes+c.SsdBytes),
		apijson.Percent(c.MemoryReads+c.SsdReads, apijson.Reads(c)))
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
		name            string
		reads           uint64
		held, freeSpace int64
	}{{"memory", c.MemoryReads, c.HeldBytes, c.RoomBytes}, {"SSD", c.SsdReads, c.SsdHeldBytes, c.SsdBytes},
		{"readahead", c.ReadaheadReads, 0, 0}, {"cluster", c.ClusterReads, 0, 0}} {
		held, room := "-", "-"
		if l.freeSpace > 0 {
			held, room = units.FormatSize(l.held), units.FormatSize(l.freeSpace)
		}
		fmt.Fprintf(w, "%s\t%d\t%.0f%%\t%s\t%s\n", l.name, l.reads, apijson.Percent(l.reads, apijson.Reads(c)),
			held, room)
	}
	fmt.Fprintf(w, "\nevicted from memory: %s; written to the SSD: %s; damaged blocks: %d\n",
		units.FormatSize(int64(c.EvictedBlocks)*block.Size), units.FormatSize(int64(c.SsdWrittenBytes)),
		c.DamagedBlocks+c.SsdDamagedBlocks)
	fmt.Fprintf(w, "readahead fetched %s, of which clients read %s (%.0f%%)\n",
		units.FormatSize(int64(c.ReadaheadFetchedBytes)), units.FormatSize(int64(c.ReadaheadUsedBytes)),
		apijson.Percent(c.ReadaheadUsedBytes, c.ReadaheadFetchedBytes))
	if len(r.Volumes) == 0 {
		return
	}
	fmt.Fprintln(w, "\nATTACHED VOLUME\tREADS\tFROM MEMORY")
	for _, vol := range r.Volumes {
		fmt.Fprintf(w, "%s\t%d\t%.0f%%\n", vol.Name, vol.Reads, apijson.Percent(vol.MemoryReads, vol.Reads))
	}
}

// Cache returns `firn cache` with its subcommands.
func Cache(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "cache", Short: "Show, warm and drop what a gateway caches"}
	r.Flags(cmd)
	cmd.AddCommand(cacheStats(r), cacheDrop(r), cacheWarm(r))
	return cmd
}

func cacheStats(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "status", Aliases: []string{"stats"}, Short: "Show what the gateway's cache holds, and how many reads it answers", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return ask(cmd, r, "asking for the cache", r.API().Admin.Cache, &api.CacheRequest{}, writeCache)
		},
	}
}

func cacheDrop(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "drop [NAME]", Short: "Empty the gateway's cache, or drop one volume from it", Args: cobra.MaximumNArgs(1),
		Long: `Empty the gateway's cache, or drop one volume from it. No data is lost: the next reads
come from the cluster, and fill the cache again. The blocks of a single dropped volume
still count in "firn cache status" until other blocks replace them.`,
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

func cacheWarm(r *term.Remote) *cobra.Command {
	return jobCommand(r, &cobra.Command{
		Use: "warm NAME", Short: "Read a volume's data into the gateway's cache", Args: cobra.ExactArgs(1),
		Long: `Read a volume's data into the gateway's cache, starting at the beginning, until all data
is read or the cache is full. Holes are skipped. The data stays cached even after the
volume is detached, unless another gateway takes the volume.`,
	}, api.JobWarm, func(ctx context.Context, j *api.Job, err error) error {
		if err != nil && ctx.Err() != nil {
			return block.Errorf(block.Canceled, "interrupted: %s of %s were read, and stay cached",
				units.FormatSize(j.Done), j.Volume)
		}
		if err != nil {
			return err
		}
		v := warmView{j.Volume, j.Done, j.Result.GetComplete()}
		return r.Print(v, func(out io.Writer) {
			fmt.Fprintf(out, "%s of %s are cached", units.FormatSize(v.WarmedBytes), v.Volume)
			if !v.Complete {
				fmt.Fprint(out, "; the cache has no room for more")
			}
			fmt.Fprintln(out)
		})
	})
}
