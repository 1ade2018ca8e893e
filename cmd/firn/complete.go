package main

import (
	"context"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"firn.io/firn/client"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/host/attach"
	"firn.io/firn/internal/textfmt"
)

// completeTime bounds the request for names to complete. It is short, because the user is waiting at the prompt.
const completeTime = time.Second

// listNames returns the possible names, each with a description after a tab. The flags of cmd say
// which gateway to ask.
type listNames func(ctx context.Context, cmd *cobra.Command, r *term.Remote) ([]string, error)

// completed lists the commands whose arguments are names that a gateway knows. The key is the command's path
// without "firn". The value has one listNames for each argument. The last one repeats if the command's
// usage ends in "...".
var completed = map[string][]listNames{
	"attach": {exportNames},
	"detach": {volumeNames},

	"volume clone":   {snapshotNames},
	"volume backup":  {volumeNames},
	"volume flatten": {volumeNames},
	"volume revert":  {snapshotNames},
	"volume show":    {volumeNames},
	"volume set":     {volumeNames, volumesOrSettings},
	"volume resize":  {volumeNames},
	"volume rename":  {volumeNames},
	"volume rm":      {volumeNames},
	"volume release": {volumeNames},
	"volume admit":   {volumeNames},

	"volume promote":         {volumeNames},
	"volume demote":          {volumeNames},
	"volume forget-standbys": {volumeNames},

	"snapshot create": {volumeNames},
	"snapshot ls":     {volumeNames},
	"snapshot diff":   {snapshotNames, snapshotNames},
	"snapshot rm":     {snapshotNames},

	"backup":         {volumeNames},
	"backup dismiss": {volumeNames},

	"trash restore": {trashNames},
	"trash empty":   {trashNames},

	"server drain":    {serverNames},
	"server rm":       {serverNames},
	"server can-stop": {serverNames},

	"node drain": {nodeIDs},
	"node rm":    {nodeIDs},
	"disk drain": {diskIDs},
	"disk rm":    {diskIDs},

	"disk scrub":        {diskIDs},
	"disk scrub status": {diskIDs},
	"disk scrub start":  {diskIDs},
	"disk scrub pause":  {diskIDs},
	"disk scrub resume": {diskIDs},

	"job wait":   {runningJobs},
	"job cancel": {runningJobs},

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

// settingValues lists the settings of `firn volume set`, with the values that are words.
var settingValues = []string{"quota=", "quota=none", "read-only=on", "read-only=off", "replicas=1", "replicas=3",
	"replicas=5", "snapshots=", "snapshots=none", "tier=", "tier=never", "tier=default",
	"backup=", "backup=none", "every=", "keep=", "keep=all", "group=", "group=none",
	"iops=", "iops=none", "bandwidth=", "bandwidth=none"}

func volumesOrSettings(ctx context.Context, cmd *cobra.Command, r *term.Remote) ([]string, error) {
	if slices.ContainsFunc(cmd.Flags().Args(), func(arg string) bool { return strings.Contains(arg, "=") }) {
		return settingValues, nil
	}
	names, _ := volumeNames(ctx, cmd, r) // the settings need no gateway
	return slices.Concat(settingValues, names), nil
}

var (
	volumeNames   = fromAPI(offerVolumes)
	trashNames    = fromAPI(offerTrash)
	serverNames   = fromAPI(offerServers)
	nodeIDs       = fromAPI(offerNodes)
	diskIDs       = fromAPI(offerDisks)
	runningJobs   = fromAPI(offerJobs)
	snapshotNames = fromAPI(offerSnapshots)
	targetNames   = fromAPI(offerTargets)
)

func fromAPI(list func(context.Context, *client.Client) ([]string, error)) listNames {
	return func(ctx context.Context, _ *cobra.Command, r *term.Remote) ([]string, error) {
		return list(ctx, r.API())
	}
}

// exportNames lists the exports over NBD, because the NBD address is the only address of a gateway that `firn
// attach` knows.
func exportNames(ctx context.Context, cmd *cobra.Command, r *term.Remote) (names []string, err error) {
	gateways, err := cmd.Flags().GetStringSlice("gateway")
	if err != nil || len(gateways) == 0 {
		return nil, err
	}
	found, _ := r.Found() // completion shows no errors
	exports, err := attach.Exports(ctx, gateways[0], found)
	for _, e := range exports {
		names = append(names, textfmt.Printable(e.Name))
	}
	return names, err
}

// completeNames makes shells complete the arguments of cmd and of all commands below it.
func completeNames(cmd *cobra.Command, r *term.Remote, lookup func(string) (string, bool)) {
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
func nameCompletion(r *term.Remote, lookup func(string) (string, bool), lists []listNames,
	files bool) cobra.CompletionFunc {
	return func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		then := cobra.ShellCompDirectiveNoFileComp
		if files {
			then = cobra.ShellCompDirectiveDefault
		}
		at := len(args)
		if strings.HasSuffix(strings.TrimRight(cmd.Use, "]"), "...") {
			at = max(0, min(at, len(lists)-1))
		}
		if at >= len(lists) || lists[at] == nil || term.Configure(cmd, lookup) != nil {
			return nil, then
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), completeTime)
		defer cancel()
		r.Err = io.Discard
		r.Locate(ctx, cmd.Flags())
		names, err := lists[at](ctx, cmd, r)
		if err != nil {
			return nil, then
		}
		if slices.ContainsFunc(names, func(name string) bool { // a value is still to be typed
			return strings.HasSuffix(name, "=") && strings.HasPrefix(name, typed)
		}) {
			then |= cobra.ShellCompDirectiveNoSpace
		}
		return names, then
	}
}
