package main

import (
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/cmd/firn/cli"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/seal"
	"firn.io/firn/tier"
)

func storeKeyCommand(c *term.Console) *cobra.Command {
	cmd := &cobra.Command{Use: "store-key", Short: "Make and change the keys of encrypted backups and cold data",
		Long: `With --store-key FILE, backups and cold data are encrypted before they leave the machine.
To change a key, add the new one, give it to all servers and timers, and remove the old
one. Nothing is uploaded again, and no cluster is needed.`}
	create := &cobra.Command{Use: "new FILE", Short: "Write a new key to a file", Args: cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			id, err := seal.CreateFile(args[0])
			if err != nil {
				return err
			}
			defer c.Warn(seal.KeepElsewhere)
			return c.Print(map[string]seal.ID{"fingerprint": id},
				func(w io.Writer) { fmt.Fprintf(w, "wrote the key %s to %s\n", id, args[0]) })
		}}
	ls := &cobra.Command{Use: "ls URL", Short: "List the keys of a store, and try that of --store-key",
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return withStoreKeys(cmd, c, args[0], nil) }}
	add := &cobra.Command{Use: "add URL FILE", Short: "Make the key in FILE open a store, too",
		Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			return withStoreKeys(cmd, c, args[0],
				func(ctx context.Context, b *tier.KeyedBucket) error { return b.AddKeyFile(ctx, args[1]) })
		}}
	var consent term.Consent
	rm := &cobra.Command{Use: "rm URL FINGERPRINT", Short: "Remove a key from a store; --store-key names one that stays",
		Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			id := seal.ID(strings.ToLower(strings.TrimSpace(args[1])))
			if err := c.Confirm(cmd.Context(), consent, term.Question{Items: []string{string(id)},
				Text: "Servers, timers and people with only this key will no longer open the store:"}); err != nil {
				return err
			}
			return withStoreKeys(cmd, c, args[0],
				func(ctx context.Context, b *tier.KeyedBucket) error { return b.RemoveKey(ctx, id) })
		}}
	consent.Register(rm)
	cli.StoreKeyFlag(ls, add, rm)
	cmd.AddCommand(create, ls, add, rm)
	return cmd
}

// withStoreKeys makes a change, unless that is nil, and prints the keys that the store has then.
func withStoreKeys(cmd *cobra.Command, c *term.Console, url string,
	change func(context.Context, *tier.KeyedBucket) error) error {
	b, err := tier.OpenKeyed(url, cli.StoreKey(cmd))
	if err != nil {
		return err
	}
	var all []tier.StoreKey
	err = c.Waiting(cmd.Context(), "asking the store", func(ctx context.Context) (err error) {
		if change != nil {
			err = change(ctx, b)
		}
		if err == nil {
			all, err = b.StoreKeys(ctx)
		}
		return err
	})
	if err != nil {
		return err
	}
	return c.Print(all, func(w io.Writer) {
		fmt.Fprintln(w, "FINGERPRINT\tSTATE")
		for _, k := range all {
			fmt.Fprintf(w, "%s\t%s\n", k.Fingerprint, k.State())
		}
	})
}
