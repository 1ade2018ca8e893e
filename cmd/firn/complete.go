package main

import (
	"context"
	"net"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cmd/firn/console"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/nbd/client"
)

// completeTime bounds the request for names to complete. It is short, because the user is waiting at the prompt.
const completeTime = time.Second

// listNames returns the possible names, each with a description after a tab. The flags of cmd say
// which gateway to ask.
type listNames func(ctx context.Context, cmd *cobra.Command, r *console.Remote) ([]string, error)

// completed lists the commands whose arguments are names that a gateway knows. The key is the command's path
// without "firn". The value has one listNames for each argument.
var completed = map[string][]listNames{
	"attach": {exportNames},
	"detach": {volumeNames},

	"volume clone":   {snapshotNames},
	"volume flatten": {volumeNames},
	"volume revert":  {snapshotNames},
	"volume show":    {volumeNames},
	"volume set":     {volumeNames},
	"volume resize":  {volumeNames},
	"volume rename":  {volumeNames},
	"volume rm":      {volumeNames},
	"volume release": {volumeNames},
	"volume admit":   {volumeNames},

	"snapshot create": {volumeNames},
	"snapshot ls":     {volumeNames},
	"snapshot diff":   {snapshotNames, snapshotNames},
	"snapshot rm":     {snapshotNames},

	"backup": {volumeNames},

	"tier now":    {volumeNames},
	"tier recall": {volumeNames},
	"cache drop":  {volumeNames},
	"cache warm":  {volumeNames},

	"iscsi target show":    {targetNames},
	"iscsi target set":     {targetNames},
	"iscsi target rm":      {targetNames},
	"iscsi lun add":        {targetNames, volumeNames},
	"iscsi lun ls":         {targetNames},
	"iscsi lun rm":         {targetNames, volumeNames},
	"iscsi acl add":        {targetNames},
	"iscsi acl rm":         {targetNames},
	"iscsi acl ls":         {targetNames},
	"iscsi session ls":     {targetNames},
	"iscsi account assign": {nil, targetNames},
}

// takesFiles lists the commands with a file among their arguments. A shell completes file names only for
// these commands.
var takesFiles = map[string]bool{"detach": true, "iscsi import": true, "volume import": true,
	"fs mount": true, "fs umount": true}

func volumeNames(ctx context.Context, _ *cobra.Command, r *console.Remote) (names []string, err error) {
	answer, err := r.API().Admin.ListVolumes(ctx, &api.ListVolumesRequest{})
	for _, v := range answer.GetVolumes() {
		names = append(names, v.Name+"\t"+units.FormatSize(v.SizeBytes))
	}
	return names, err
}

func snapshotNames(ctx context.Context, _ *cobra.Command, r *console.Remote) (names []string, err error) {
	answer, err := r.API().Snapshots.ListSnapshots(ctx, &api.ListSnapshotsRequest{})
	for _, s := range answer.GetSnapshots() {
		names = append(names, s.Volume+"@"+s.Name)
	}
	return names, err
}

func targetNames(ctx context.Context, _ *cobra.Command, r *console.Remote) (names []string, err error) {
	answer, err := r.API().ISCSI.ListTargets(ctx, &api.ListTargetsRequest{})
	for _, t := range answer.GetTargets() {
		names = append(names, t.Name)
	}
	return names, err
}

// exportNames lists the exports over NBD, because the NBD address is the only address of a gateway that `firn
// attach` knows.
func exportNames(ctx context.Context, cmd *cobra.Command, _ *console.Remote) (names []string, err error) {
	gateways, err := cmd.Flags().GetStringSlice("gateway")
	if err != nil || len(gateways) == 0 {
		return nil, err
	}
	network, addr := "tcp", gateways[0]
	if path, ok := strings.CutPrefix(addr, "unix:"); ok {
		network, addr = "unix", path
	}
	var d net.Dialer
	conn, err := d.DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	exports, err := client.List(ctx, conn)
	for _, e := range exports {
		names = append(names, textfmt.Printable(e.Name))
	}
	return names, err
}

// completeNames makes shells complete the arguments of cmd and of all commands below it.
func completeNames(cmd *cobra.Command, r *console.Remote, lookup func(string) (string, bool)) {
	for _, sub := range cmd.Commands() {
		completeNames(sub, r, lookup)
	}
	path := strings.TrimPrefix(cmd.CommandPath(), "firn ")
	if lists := completed[path]; cmd.ValidArgsFunction == nil && (lists != nil || !cmd.HasSubCommands()) {
		cmd.ValidArgsFunction = nameCompletion(r, lookup, lists, takesFiles[path])
	}
}

// nameCompletion completes the argument i of a command from lists[i]. If no gateway answers, there
// are no completions, and no message either: it would appear in the middle of the command line.
func nameCompletion(r *console.Remote, lookup func(string) (string, bool), lists []listNames,
	files bool) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
		then := cobra.ShellCompDirectiveNoFileComp
		if files {
			then = cobra.ShellCompDirectiveDefault
		}
		if len(args) >= len(lists) || lists[len(args)] == nil || console.Configure(cmd, lookup) != nil {
			return nil, then
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), completeTime)
		defer cancel()
		names, err := lists[len(args)](ctx, cmd, r)
		if err != nil {
			return nil, then
		}
		return names, then
	}
}
