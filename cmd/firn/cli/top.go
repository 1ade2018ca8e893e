package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
)

// topNumbers is the format of the numeric columns, which lie between a volume's name and its gateway's name.
const topNumbers = " %5s %7s %7s %5s %5s %5s %5s %4s %5s "

// writeTop writes the table. If columns is not 0, names are truncated so that lines fit in that many columns.
func writeTop(w io.Writer, v clusterRates, columns int) {
	var all rates
	for _, g := range v.Gateways {
		all.ReadsPerSecond += g.ReadsPerSecond
		all.WritesPerSecond += g.WritesPerSecond
		all.ReadBytesPerSecond += g.ReadBytesPerSecond
		all.WrittenBytesPerSecond += g.WrittenBytesPerSecond
	}
	fmt.Fprintf(w, "%d attached %s at %d %s: %s IOPS, %s/s read, %s/s written\n", len(v.Volumes),
		textfmt.Plural(len(v.Volumes), "volume"), len(v.Gateways), textfmt.Plural(len(v.Gateways), "gateway"),
		formatCount(all.IOPS()), formatBytes(all.ReadBytesPerSecond), formatBytes(all.WrittenBytesPerSecond))
	for _, g := range v.Gateways {
		if g.Problem != "" {
			fmt.Fprintf(w, "gateway %s: %s\n", textfmt.Printable(g.Gateway), textfmt.Printable(g.Problem))
		}
	}
	if v.Problem != "" {
		fmt.Fprintln(w, textfmt.Printable(v.Problem))
	}
	header := fmt.Sprintf(topNumbers, "IOPS", "READ/S", "WRITE/S", "R P50", "R P99", "W P50", "W P99", "HITS", "HELD")
	names, gateways := len("VOLUME"), len("GATEWAY")
	for _, vol := range v.Volumes {
		names, gateways = max(names, len(vol.Name)), max(gateways, len(vol.Gateway))
	}
	if left := columns - len(header); columns > 0 && names+gateways > left {
		gateways = max(min(gateways, left/3), left-names)
		names = left - gateways
	}
	fmt.Fprintf(w, "\n%-*s%sGATEWAY\n", names, "VOLUME", header)
	for _, vol := range v.Volumes {
		hits := "-"
		if vol.HitPercent != nil {
			hits = fmt.Sprintf("%.0f%%", *vol.HitPercent)
		}
		fmt.Fprintf(w, "%-*s", names, textfmt.Cut(textfmt.Printable(vol.Name), names))
		fmt.Fprintf(w, topNumbers, formatCount(vol.IOPS()), formatBytes(vol.ReadBytesPerSecond),
			formatBytes(vol.WrittenBytesPerSecond), formatLatency(vol.ReadP50Seconds),
			formatLatency(vol.ReadP99Seconds), formatLatency(vol.WriteP50Seconds), formatLatency(vol.WriteP99Seconds),
			hits, cmp.Or(vol.HeldBy, "-"))
		fmt.Fprintln(w, textfmt.Cut(textfmt.Printable(vol.Gateway), gateways))
	}
}

func formatBytes(rate float64) string { return units.FormatSize(int64(math.Round(rate))) }

// formatCount returns a rate in at most 5 characters.
func formatCount(rate float64) string {
	switch {
	case rate > 0 && rate < 9.95:
		return fmt.Sprintf("%.1f", rate)
	case rate < 99999.5:
		return fmt.Sprintf("%.0f", rate)
	case rate < 999999.5:
		return fmt.Sprintf("%.0fk", rate/1e3)
	}
	return fmt.Sprintf("%.1fM", rate/1e6)
}

// formatLatency returns a time in at most 5 characters.
func formatLatency(seconds *float64) string {
	if seconds == nil {
		return "-"
	}
	switch s := *seconds; {
	case s < .0009995:
		return fmt.Sprintf("%.0fµs", s*1e6)
	case s < .00995:
		return fmt.Sprintf("%.1fms", s*1e3)
	case s < .9995:
		return fmt.Sprintf("%.0fms", s*1e3)
	default:
		return fmt.Sprintf("%.1fs", s)
	}
}

// topEvery is how often the live table is refreshed. It matches a gateway's measuring interval.
const topEvery = 2 * time.Second

// topTimeout limits how long the live table waits for an answer, because key presses are not handled during
// that wait.
const topTimeout = 5 * time.Second

// Top returns `firn top`.
func Top(r *term.Remote) *cobra.Command {
	var once bool
	var by string
	cmd := &cobra.Command{
		Use: "top", Short: "Show which volumes are busy, and how long clients wait", Args: cobra.NoArgs,
		Long: `Show what clients do with the volumes of all gateways, and how long they wait for
answers. The busiest volume comes first. On a terminal the table is refreshed every 2 s until you
press q. Otherwise, and with --once or --json, it is printed once.

  IOPS             reads and writes per second
  READ/S, WRITE/S  bytes per second
  R P50, R P99     half of the reads, and 99% of them, were answered within this
                   time; W P50 and W P99 are the same for writes
  HITS             how many of the reads the gateway's cache answered
  HELD             what holds requests back: the volume's limit (iops, bandwidth),
                   or disks that are busy
  GATEWAY          the gateway that has the volume attached`,
		RunE: func(cmd *cobra.Command, args []string) error {
			order := topOrders[by]
			if order == nil {
				return block.Errorf(block.Invalid, "--sort %s: use iops, read, write, latency or name", by)
			}
			load := func(ctx context.Context) (clusterRates, error) {
				answer, err := call(ctx, r, "asking for the activity", r.API().Admin.Activity, &api.ActivityRequest{})
				if err != nil {
					return clusterRates{}, err
				}
				return rankedRates(answer, order), nil
			}
			v, err := load(cmd.Context())
			if err != nil {
				return err
			}
			var screen *term.Screen
			if !once && !r.JSON {
				if screen, err = term.OpenScreen(r.In, r.Out); err != nil {
					return err
				}
			}
			if screen == nil {
				return r.Print(v, func(w io.Writer) { writeTop(w, v, 0) })
			}
			defer screen.Close()
			return live(cmd.Context(), screen, v, load)
		},
	}
	cmd.Flags().BoolVar(&once, "once", false, "print the table once")
	cmd.Flags().StringVar(&by, "sort", "iops", "order: highest iops, read, write or latency first, or by name")
	_ = cmd.RegisterFlagCompletionFunc("sort", cobra.FixedCompletions(slices.Sorted(maps.Keys(topOrders)),
		cobra.ShellCompDirectiveNoFileComp)) // fails only if the flag does not exist
	r.Flags(cmd)
	return cmd
}

// live shows the table until the user ends it. While no gateway answers, it shows the last table
// and the reason.
func live(ctx context.Context, screen *term.Screen, v clusterRates,
	load func(context.Context) (clusterRates, error)) error {
	var problem error
	for {
		var b strings.Builder
		fmt.Fprintf(&b, "%s, q quits\n", time.Now().Format(time.TimeOnly))
		if problem != nil {
			fmt.Fprintf(&b, "outdated: %v\n", problem)
		}
		columns, _ := screen.Size()
		writeTop(&b, v, columns)
		screen.Show(b.String())
		for until := time.Now().Add(topEvery); ; {
			key, err := screen.Key(ctx, time.Until(until))
			if err != nil || key == 'q' || key == 'Q' {
				return nil // Ctrl-C is a normal way to end the table
			}
			if key == 0 {
				break
			}
		}
		asking, cancel := context.WithTimeout(ctx, topTimeout)
		newer, err := load(asking)
		cancel()
		if problem = err; err == nil {
			v = newer
		}
	}
}
