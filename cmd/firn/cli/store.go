package cli

import (
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/backup"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/seal"
	"firn.io/firn/internal/settings"
	"firn.io/firn/internal/units"
)

// Store returns `firn store` with its subcommands.
func Store(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "store", Short: "Name the object stores that the cluster backs up to"}
	r.Flags(cmd)
	cmd.AddCommand(storeAdd(r), storeSet(r), &cobra.Command{
		Use: "ls", Short: "List the stores, and what uses them", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			all, err := call(cmd.Context(), r, "listing stores", r.API().Stores.ListStores, &api.ListStoresRequest{})
			if err != nil {
				return err
			}
			return r.Print(listOf(all.Stores), func(w io.Writer) { writeStores(w, all.Stores...) })
		},
	}, &cobra.Command{
		Use: "test NAME", Short: "Test a store from every gateway", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			t, err := call(cmd.Context(), r, "testing the store", r.API().Stores.TestStore,
				&api.StoreRequest{Name: args[0]})
			return printStoreTest(r, t, err)
		},
	}, &cobra.Command{
		Use: "rm NAME", Short: "Forget a store and its keys; its backups stay", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			s, err := call(cmd.Context(), r, "removing the store", r.API().Stores.RemoveStore,
				&api.StoreRequest{Name: args[0]})
			if err != nil {
				return err
			}
			return r.Print(JSON(s),
				func(w io.Writer) { fmt.Fprintf(w, "removed %s; its backups stay in %s\n", s.Name, s.Url) })
		},
	})
	return cmd
}

// storeFlags adds what add and set share. FIRN_BANDWIDTH is meant for volumes.
func storeFlags(cmd *cobra.Command) (bandwidth *string) {
	bandwidth = cmd.Flags().String("bandwidth", "none", "most bytes a second that each gateway copies to or from it, as `SIZE`")
	StoreKeyFlag(cmd)
	term.FlagOnly(cmd, "bandwidth")
	return bandwidth
}

func storeAdd(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "add NAME URL", Short: "Test a store, and give the cluster its keys", Args: cobra.ExactArgs(2),
		Long:    "Test a store from every gateway, and name it. The cluster keeps your keys for it, and\nnever shows them.\n\n" + storeHelp,
		Example: "  firn store add offsite 's3://bucket/backups?endpoint=https://s3.example:9000'",
	}
	bandwidth := storeFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		req := &api.AddStoreRequest{Name: args[0]}
		if req.BandwidthLimit, err = settings.ParseBandwidth(*bandwidth); err != nil {
			return err
		}
		t, err := backup.AddStore(cmd.Context(), cluster(r), storeAt(cmd, args[1]), req)
		if t.GetStore().GetEncrypted() {
			r.Warn(seal.KeepElsewhere)
		}
		return printStoreTest(r, t, err)
	}
	return cmd
}

func storeSet(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "set NAME", Short: "Change the keys or the bandwidth of a store",
		Args:    cobra.ExactArgs(1),
		Example: "  firn store set offsite --bandwidth 50M\n  firn store set offsite --credentials"}
	bandwidth := storeFlags(cmd)
	credentials := cmd.Flags().Bool("credentials", false, "replace its keys for S3 with yours, if they pass the test")
	term.FlagOnly(cmd, "store-key")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req := &api.SetStoreRequest{Name: args[0]}
		switch limit, err := settings.ParseBandwidth(*bandwidth); {
		case err != nil:
			return err
		case cmd.Flags().Changed("bandwidth"):
			req.BandwidthLimit = &limit
		case !*credentials && StoreKey(cmd) == "":
			return block.Errorf(block.Invalid, "nothing is to be changed: give --bandwidth, --credentials or --store-key")
		}
		t, err := backup.SetStore(cmd.Context(), cluster(r), req, StoreKey(cmd), *credentials)
		return printStoreTest(r, t, err)
	}
	return cmd
}

func printStoreTest(r *term.Remote, t *api.StoreTest, err error) error {
	if err != nil {
		return err
	}
	for _, gateway := range t.Silent {
		r.Warn(fmt.Sprintf("gateway %q does not answer: run `firn store test %s` when it is back", gateway,
			t.Store.Name))
	}
	return r.Print(JSON(t), func(w io.Writer) {
		if writeStores(w, t.Store); len(t.Passed) > 0 {
			fmt.Fprintln(w, "it can be listed, written and read by these gateways:", strings.Join(t.Passed, ", "))
		}
	})
}

func writeStores(w io.Writer, all ...*api.NamedStore) {
	word := map[bool]string{false: "no", true: "yes"}
	fmt.Fprintln(w, "NAME\tURL\tENCRYPTED\tMAY DELETE\tBANDWIDTH\tUSERS")
	for _, s := range all {
		limit := "-"
		if s.BandwidthLimit > 0 {
			limit = units.FormatSize(s.BandwidthLimit) + "/s"
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%d\n", s.Name, s.Url, word[s.Encrypted], word[s.MayDelete], limit,
			len(s.UsedBy))
	}
}

// WithStoreNames lets cmd and the commands below it take the name of a store where their usage says URL.
func WithStoreNames(r *term.Remote, cmd *cobra.Command) *cobra.Command {
	for _, sub := range cmd.Commands() {
		WithStoreNames(r, sub)
	}
	at := slices.IndexFunc(strings.Fields(cmd.Use)[1:], func(word string) bool { return strings.Trim(word, "[]") == "URL" })
	if run := cmd.RunE; at >= 0 && run != nil {
		cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
			if all, _ := cmd.Flags().GetBool("all"); all { // it takes the place of a VOLUME before the URL
				at = 0
			}
			if at < len(args) && backup.IsName(args[at]) && !swapped(args[at], strings.Join(args, " ")) {
				if args[at], err = backup.URLOf(cmd.Context(), cluster(r), args[at]); err != nil {
					return err
				}
			}
			return run(cmd, args)
		}
	}
	return cmd
}
