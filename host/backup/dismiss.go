package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/block"
	store "firn.io/firn/tier/backup"
)

// dismissedView is what `firn backup dismiss` has done for a volume, as --json shows it.
type dismissedView struct {
	Volume    string   `json:"volume"`
	Stores    []string `json:"stores"`
	Snapshots []string `json:"snapshots"`
}

// dismissing holds the flags of `firn backup dismiss`.
type dismissing struct {
	*console.Remote
	all     bool
	consent console.Consent
}

func dismiss(r *console.Remote) *cobra.Command {
	d := dismissing{Remote: r}
	cmd := &cobra.Command{
		Use: "dismiss VOLUME [URL]", Short: "Forget a store that gets no more backups of a volume",
		Args: func(cmd *cobra.Command, args []string) error {
			if d.all {
				return cobra.MaximumNArgs(1)(cmd, args)
			}
			return cobra.RangeArgs(1, 2)(cmd, args)
		},
		Long: `Make the cluster forget a volume's backups to a store that will get no more. That ends the
warnings about them, and removes the snapshot of the last one. The backups stay in the store.

Without URL, forget each store that 'firn health' warns of, and remove the snapshots of
backups whose store is unknown. With --all and without VOLUME, do that for all volumes.`,
		Example: "  firn backup dismiss vm1\n  firn backup dismiss --all file:///mnt/old",
		RunE: func(cmd *cobra.Command, args []string) error {
			if d.all {
				args = append([]string{""}, args...)
			}
			return d.run(cmd.Context(), args[0], append(args, "")[1])
		},
	}
	cmd.Flags().BoolVar(&d.all, "all", false, "for all volumes")
	console.FlagOnly(cmd, "all")
	d.consent.RegisterWithDryRun(cmd)
	return cmd
}

// requests returns a request for each volume that is meant, or for each of its spellings of the store's URL.
func (d *dismissing) requests(ctx context.Context, volume, address string,
	all []*api.LastBackup) (out []*api.DismissBackupsRequest, err error) {
	id, spelled := "", address
	if !d.all {
		err := d.Call(ctx, "asking for "+volume, func(ctx context.Context, rpc api.AdminClient) error {
			v, err := rpc.ShowVolume(ctx, &api.ShowVolumeRequest{Name: volume})
			id = v.GetId()
			return err
		})
		if i := slices.IndexFunc(all, named(volume)); i >= 0 && errors.Is(err, block.NotFound) { // it is in the trash
			id, err = all[i].VolumeId, nil
		}
		if err != nil || address == "" {
			return []*api.DismissBackupsRequest{{Volume: volume, VolumeId: id}}, err
		}
	}
	exact := func(last *api.LastBackup) bool { return last.Store == address }
	if address != "" && !slices.ContainsFunc(all, exact) {
		s, err := store.Open(address, time.Now)
		if err != nil {
			return nil, err
		}
		spelled = s.String()
	}
	for _, last := range all {
		r := &api.DismissBackupsRequest{Volume: last.Volume, VolumeId: last.VolumeId}
		switch {
		case !d.all && last.VolumeId != id:
		case address != "" && sameStore(last.Store, spelled):
			r.Store = last.Store
			out = append(out, r)
		case address == "" && (len(out) == 0 || out[len(out)-1].VolumeId != r.VolumeId):
			out = append(out, r)
		}
	}
	if len(out) == 0 && address != "" {
		return nil, block.Errorf(block.NotFound,
			"the cluster knows no such backups to %s: `firn volume show` names the stores of a volume", spelled)
	}
	return out, nil
}

// send makes the requests. If one fails, it continues with the others.
func (d *dismissing) send(ctx context.Context, requests []*api.DismissBackupsRequest,
	dryRun bool) (out []dismissedView, err error) {
	out = []dismissedView{}
	for _, r := range requests {
		r.DryRun = dryRun
		var done *api.DismissBackupsResponse
		failed := d.Dial(ctx, "dismissing "+r.Volume, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
			done, err = api.NewBackupsClient(conn).DismissBackups(ctx, r)
			return err
		})
		if err = errors.Join(err, failed); failed != nil {
			continue
		}
		if len(out) == 0 || out[len(out)-1].Volume != r.Volume {
			out = append(out, dismissedView{r.Volume, []string{}, []string{}})
		}
		v := &out[len(out)-1]
		v.Stores, v.Snapshots = append(v.Stores, done.Stores...), append(v.Snapshots, done.Snapshots...)
	}
	return out, err
}

func (d *dismissing) run(ctx context.Context, volume, address string) error {
	if swapped(address, volume) {
		return block.Errorf(block.Invalid, "the volume comes first: firn backup dismiss VOLUME URL, or --all for all volumes")
	}
	all, older, err := lastBackups(ctx, d.Remote)
	if err != nil {
		return err
	}
	if older && (address != "" || d.consent.DryRun) { // it would ignore them
		return block.Errorf(block.Unsupported,
			"%s takes neither a URL nor --dry-run here: upgrade it, or name a newer gateway with --api", d.Addr())
	}
	requests, err := d.requests(ctx, volume, address, all)
	if err != nil {
		return err
	}
	if !older && d.Asks(d.consent) {
		if err := d.confirm(ctx, requests); err != nil {
			return err
		}
	}
	done, failed := d.send(ctx, requests, d.consent.DryRun)
	if failed != nil && len(done) == 0 {
		return failed
	}
	var shown any = done
	if !d.all {
		shown = done[0]
	}
	return errors.Join(failed, d.Print(shown, func(w io.Writer) { d.write(w, done) }))
}

// confirm asks before snapshots are removed.
func (d *dismissing) confirm(ctx context.Context, requests []*api.DismissBackupsRequest) error {
	plan, err := d.send(ctx, requests, true)
	q := console.Question{Text: "This removes these snapshots for good. The backups stay in their stores."}
	for _, v := range plan {
		q.Items = append(q.Items, v.Snapshots...)
	}
	if err != nil || len(q.Items) == 0 {
		return err
	}
	return d.Confirm(ctx, d.consent, q)
}

func (d *dismissing) write(w io.Writer, done []dismissedView) {
	forgot, removed, n := "no more backups of %s to %s are expected\n", "removed %s\n", 0
	if d.consent.DryRun {
		forgot, removed = "would forget the backups of %s to %s\n", "would remove %s\n"
	}
	for _, v := range done {
		for _, url := range v.Stores {
			fmt.Fprintf(w, forgot, v.Volume, url)
		}
		for _, name := range v.Snapshots {
			fmt.Fprintf(w, removed, name)
		}
		n += len(v.Stores) + len(v.Snapshots)
	}
	if n == 0 {
		of := ""
		if !d.all {
			of = " of " + done[0].Volume
		}
		fmt.Fprintf(w, "no warning about backups%s is left; add a store's URL to forget it all the same\n", of)
	}
}
