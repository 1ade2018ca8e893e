package cli

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
	"firn.io/firn/internal/units"
	"firn.io/firn/iscsi"
)

// targetNotes returns what an operator should know about a target.
func targetNotes(t *api.ISCSITarget) string {
	var notes []string
	if len(t.Rules) == 0 {
		notes = append(notes, "nobody may log in: no acl")
	}
	if t.Chap && len(t.Accounts) == 0 {
		notes = append(notes, "nobody may log in: CHAP without an account")
	}
	if len(t.Luns) == 0 {
		notes = append(notes, "no LUN")
	}
	for _, l := range t.Luns {
		if l.Volume == "" {
			notes = append(notes, fmt.Sprintf("the volume of LUN %d is gone", l.Number))
		}
	}
	return textfmt.OrDash(strings.Join(notes, ", "))
}

func formatCHAP(t *api.ISCSITarget) string {
	switch {
	case !t.Chap:
		return "off"
	case t.Mutual != "":
		return strings.Join(t.Accounts, ",") + " (mutual: " + t.Mutual + ")"
	}
	return textfmt.OrDash(strings.Join(t.Accounts, ","))
}

// targetName returns the full name of a target. It adds iscsi.NamePrefix to a short name.
func targetName(arg string) string {
	for _, prefix := range []string{"iqn.", "eui.", "naa."} {
		if strings.HasPrefix(strings.ToLower(arg), prefix) {
			return strings.ToLower(arg)
		}
	}
	return iscsi.NamePrefix + strings.ToLower(arg)
}

// accountLocation is like targetName, but also accepts the word "discovery".
func accountLocation(arg string) string {
	if arg == meta.ISCSIDiscovery {
		return arg
	}
	return targetName(arg)
}

const targetNameHelp = `TARGET is a full iSCSI name, or the part after ` + iscsi.NamePrefix + `.`

// ISCSI returns `firn iscsi` with its subcommands.
func ISCSI(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "iscsi", Short: "Manage iSCSI targets, and who may log in to them",
		Long: `Make iSCSI targets of one or more volumes, and say who may log in to them: by the
initiator's name, by its network, by CHAP. Until a target has an acl, nobody may log in
to it. Changes take effect at once, for open sessions too.

Once a volume has been a LUN of such a target, it no longer has an automatic target
(--iscsi-auto of 'firn up' and 'firn gateway'), and neither have its clones and restored
backups. With --nbd-allow there are no automatic targets.`,
		Example: `  firn iscsi target create vms
  firn iscsi lun add vms db
  firn iscsi acl add vms --initiator iqn.1993-08.org.debian:01:host-a
  firn iscsi account create host-a --secret-file secret && firn iscsi account assign host-a vms
  firn iscsi session ls`,
	}
	r.Flags(cmd)
	cmd.AddCommand(iscsiTarget(r), iscsiLUN(r), iscsiACL(r), iscsiAccount(r), iscsiSession(r), iscsiImport(r))
	return cmd
}

func iscsiTarget(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "target", Short: "Create, show, change and remove targets"}
	cmd.AddCommand(targetCreate(r), targetLs(r), targetShow(r), targetSet(r), targetRm(r))
	return cmd
}

func targetCreate(r *term.Remote) *cobra.Command {
	var rule ruleFlags
	cmd := &cobra.Command{
		Use: "create TARGET", Short: "Create a target without LUNs", Args: cobra.ExactArgs(1),
		Long: `Create a target without LUNs. Nobody may log in to it until an acl allows that: add one
here, or with 'firn iscsi acl add'.

` + targetNameHelp,
		Example: "  firn iscsi target create vms --initiator iqn.1993-08.org.debian:01:host-a\n  firn iscsi target create iqn.2020-01.org.example:disks --any",
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == meta.ISCSIDiscovery {
				return block.Errorf(block.Invalid, "%q means discovery in other commands: choose another name", args[0])
			}
			req := &api.CreateTargetRequest{Name: targetName(args[0])}
			if rule.given() {
				one, err := rule.rule(cmd)
				if err != nil {
					return err
				}
				req.Rules = []*api.ISCSIRule{one}
			}
			t, err := call(cmd.Context(), r, "creating the target", r.API().ISCSI.CreateTarget, req)
			if err != nil {
				return err
			}
			return r.Print(JSON(t), func(w io.Writer) {
				fmt.Fprintf(w, "created %s\nnext: firn iscsi lun add %s VOLUME\n", t.Name, args[0])
				if len(t.Rules) == 0 {
					fmt.Fprintf(w, "then: firn iscsi acl add %s --initiator NAME   (nobody may log in yet)\n", args[0])
				}
			})
		},
	}
	rule.register(cmd)
	return cmd
}

// allTargets returns all targets that were created with `firn iscsi`, and the settings of discovery.
func allTargets(ctx context.Context, r *term.Remote) (*api.ListTargetsResponse, error) {
	return call(ctx, r, "listing targets", r.API().ISCSI.ListTargets, &api.ListTargetsRequest{})
}

func writeTargets(w io.Writer, v *api.ListTargetsResponse) {
	fmt.Fprintln(w, "TARGET\tLUNS\tCHAP\tSESSIONS HERE\tNOTES")
	for _, t := range v.Targets {
		fmt.Fprintf(w, "%s\t%d\t%s\t%d\t%s\n", t.Name, len(t.Luns), formatCHAP(t), t.Sessions, targetNotes(t))
	}
	if v.DiscoveryChap {
		fmt.Fprintf(w, "discovery needs CHAP: %s\n", textfmt.OrDash(strings.Join(v.DiscoveryAccounts, ", ")))
	}
	switch {
	case !v.Serving:
		fmt.Fprintln(w, "the gateway that answered serves no iSCSI: start it with --iscsi ADDR")
	case len(v.NbdRules) > 0:
		fmt.Fprintf(w, "there are no automatic targets, since --nbd-allow of gateway %s closes all volumes\n",
			strings.Join(v.NbdRules, ", "))
	case v.Automatic:
		fmt.Fprintf(w,
			"volumes that were never in one are targets of their own, open to everybody: %sVOLUME (--iscsi-auto=false ends that)\n",
			iscsi.NamePrefix)
	}
}

// writeClosed prints which volumes in luns are no longer reachable over iSCSI, because they were just removed from
// their only target. The parameter "before" lists all targets as they were prior to the removal.
func writeClosed(w io.Writer, before []*api.ISCSITarget, target string, luns ...*api.ISCSILUN) {
	for _, l := range luns {
		elsewhere := slices.ContainsFunc(before, func(t *api.ISCSITarget) bool {
			return t.Name != target && slices.ContainsFunc(t.Luns,
				func(o *api.ISCSILUN) bool { return o.VolumeId == l.VolumeId })
		})
		if !elsewhere && l.Volume != "" {
			fmt.Fprintf(w, "%s is in no target now, so nobody can use it over iSCSI: firn iscsi lun add TARGET %s\n",
				l.Volume, l.Volume)
		}
	}
}

func targetLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the targets created with 'firn iscsi'", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := allTargets(cmd.Context(), r)
			if err != nil {
				return err
			}
			return r.Print(JSON(v), func(w io.Writer) { writeTargets(w, v) })
		},
	}
}

// oneTarget returns one target.
func oneTarget(ctx context.Context, r *term.Remote, name string) (*api.ISCSITarget, error) {
	return call(ctx, r, "asking for the target", r.API().ISCSI.ShowTarget, &api.ShowTargetRequest{Name: name})
}

func targetShow(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "show TARGET", Short: "Show everything about a target", Args: cobra.ExactArgs(1),
		Long: "Show everything about a target.\n\n" + targetNameHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			v, err := oneTarget(cmd.Context(), r, targetName(args[0]))
			if err != nil {
				return err
			}
			return r.Print(JSON(v), func(w io.Writer) {
				fmt.Fprintf(w, "name\t%s\nchap\t%s\nredirect\t%s\nsessions here\t%d\nnotes\t%s\n\n", v.Name,
					formatCHAP(v), textfmt.OnOff(v.Redirect), v.Sessions, targetNotes(v))
				writeLUNs(w, v.Luns)
				fmt.Fprintln(w)
				writeRules(w, v)
			})
		},
	}
}

func targetSet(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use:   "set TARGET|discovery chap=on|off | set TARGET redirect=on|off",
		Short: "Change how initiators log in to a target", Args: cobra.ExactArgs(2),
		Long: `Change how initiators log in to a target.

chap: whether initiators must authenticate with CHAP. For "discovery", this applies
to requests for the list of targets. Assigning the first account turns it on. It cannot
be turned off while an account is assigned.

redirect: whether a gateway that has none of the target's volumes sends initiators to the
gateway that has them. Turn it on for initiators with a single path, such as the one in
QEMU. Leave it off for multipath (dm-multipath, MPIO), which needs a path to each gateway.

` + targetNameHelp,
		Example: "  firn iscsi target set vms chap=off\n  firn iscsi target set vms redirect=on",
		RunE: func(cmd *cobra.Command, args []string) error {
			key, value, _ := strings.Cut(args[1], "=")
			on := value == "on"
			req := &api.SetTargetRequest{Name: accountLocation(args[0])}
			switch key {
			case "chap":
				req.Chap = &on
			case "redirect":
				req.Redirect = &on
			}
			if req.Chap == nil && req.Redirect == nil || !on && value != "off" ||
				req.Redirect != nil && req.Name == meta.ISCSIDiscovery {
				return block.Errorf(block.Invalid,
					"%s has no setting %q; there is chap=on|off and, for targets, redirect=on|off", args[0], args[1])
			}
			t, err := call(cmd.Context(), r, "changing the target", r.API().ISCSI.SetTarget, req)
			if err != nil {
				return err
			}
			return r.Print(JSON(t), func(w io.Writer) { fmt.Fprintf(w, "%s: %s=%s\n", t.Name, key, value) })
		},
	}
}

// endedView reports how many sessions a change has ended, at the gateway that answered.
type endedView struct {
	Name          string `json:"name"`
	SessionsEnded uint32 `json:"sessions_ended"`
}

// ended prints the result of a change.
func ended(r *term.Remote, name string, s *api.SessionsEnded, format string, args ...any) error {
	return r.Print(endedView{name, s.Sessions}, func(w io.Writer) { writeEnded(w, s, format, args...) })
}

func writeEnded(w io.Writer, s *api.SessionsEnded, format string, args ...any) {
	fmt.Fprintf(w, format, args...)
	if n := int(s.Sessions); n > 0 {
		fmt.Fprintf(w, "; %d %s ended", n, textfmt.Plural(n, "session"))
	}
	fmt.Fprintln(w)
}

func targetRm(r *term.Remote) *cobra.Command {
	var force bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rm TARGET", Short: "Remove a target; its volumes stay", Args: cobra.ExactArgs(1),
		Long: "Remove a target; its volumes stay. A target with sessions is only removed with --force.\n\n" +
			targetNameHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			name := targetName(args[0])
			before, err := allTargets(cmd.Context(), r)
			if err != nil {
				return err
			}
			if force {
				err := confirmCut(cmd.Context(), r, consent, "This removes "+name+", and ends these sessions.",
					func(s *api.ISCSISession) bool { return strings.EqualFold(s.Target, name) })
				if err != nil {
					return err
				}
			}
			s, err := call(cmd.Context(), r, "removing the target", r.API().ISCSI.RemoveTarget,
				&api.RemoveTargetRequest{Name: name, Force: force})
			if err != nil {
				return err
			}
			return r.Print(endedView{name, s.Sessions}, func(w io.Writer) {
				writeEnded(w, s, "removed %s", name)
				for _, t := range before.Targets {
					if t.Name == name {
						writeClosed(w, before.Targets, name, t.Luns...)
					}
				}
			})
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "remove it even if it has sessions; they end")
	consent.Register(cmd)
	term.FlagOnly(cmd, "force")
	return cmd
}

func iscsiLUN(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "lun", Short: "Add, list and remove the volumes of a target"}
	cmd.AddCommand(lunAdd(r), lunLs(r), lunRm(r))
	return cmd
}

// parseLUN parses the value of --lun.
func parseLUN(text string) (*uint32, error) {
	if text == "" {
		return nil, nil
	}
	n, err := strconv.ParseUint(text, 10, 32)
	if err != nil || n > meta.MaxLUN {
		return nil, block.Errorf(block.Invalid, "--lun %s: use a number from 0 to %d", text, meta.MaxLUN)
	}
	number := uint32(n)
	return &number, nil
}

func lunAdd(r *term.Remote) *cobra.Command {
	var lun string
	cmd := &cobra.Command{
		Use: "add TARGET VOLUME", Short: "Make a volume or a snapshot a LUN of a target",
		Args: cobra.ExactArgs(2),
		Long: `Make a volume, given by its name or id, a LUN of a target. Renaming the volume does not
change that. Open sessions are notified; on Linux, rescan with 'iscsiadm -m session -R'.

If the volume had an automatic target, the sessions of that target end. From now on, the
acl of TARGET decides who may log in.

A snapshot, given as VOLUME@NAME, is a read-only LUN. It cannot be removed while it is one.

` + targetNameHelp,
		Example: "  firn iscsi lun add vms db\n  firn iscsi lun add vms logs --lun 7\n  firn iscsi lun add backup db@monday",
		RunE: func(cmd *cobra.Command, args []string) error {
			number, err := parseLUN(lun)
			if err != nil {
				return err
			}
			l, err := call(cmd.Context(), r, "adding the LUN", r.API().ISCSI.AddLUN,
				&api.AddLUNRequest{Target: targetName(args[0]), Volume: args[1], Number: number})
			if err != nil {
				return err
			}
			return r.Print(JSON(l), func(w io.Writer) {
				fmt.Fprintf(w, "%s is LUN %d of %s\n", l.Volume, l.Number, l.Target)
			})
		},
	}
	cmd.Flags().StringVar(&lun, "lun", "", "number of the LUN (default: the lowest free one)")
	term.FlagOnly(cmd, "lun")
	return cmd
}

// someTargets returns the target named by args, or all targets if args is empty.
func someTargets(ctx context.Context, r *term.Remote, args []string) ([]*api.ISCSITarget, error) {
	if len(args) == 0 {
		v, err := allTargets(ctx, r)
		return v.GetTargets(), err
	}
	t, err := oneTarget(ctx, r, targetName(args[0]))
	return []*api.ISCSITarget{t}, err
}

func writeLUNs(w io.Writer, ls []*api.ISCSILUN) {
	fmt.Fprintln(w, "LUN\tVOLUME\tSIZE\tTARGET")
	for _, l := range ls {
		fmt.Fprintf(w, "%d\t%s\t%s\t%s\n", l.Number, textfmt.OrDash(l.Volume), units.FormatSize(l.SizeBytes),
			l.Target)
	}
}

func lunLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls [TARGET]", Short: "List the LUNs of a target, or of all", Args: cobra.MaximumNArgs(1),
		Long: "List the LUNs of a target, or of all.\n\n" + targetNameHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			targets, err := someTargets(cmd.Context(), r, args)
			if err != nil {
				return err
			}
			var all List[*api.ISCSILUN]
			for _, t := range targets {
				all = append(all, t.Luns...)
			}
			return r.Print(all, func(w io.Writer) { writeLUNs(w, all) })
		},
	}
}

func lunRm(r *term.Remote) *cobra.Command {
	var lun string
	var force bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rm TARGET VOLUME | rm TARGET --lun N", Short: "Remove a volume from a target; the volume itself stays",
		Args: cobra.RangeArgs(1, 2),
		Long: "Remove a volume from a target; the volume itself stays. A LUN that sessions see\nis only removed with --force: their initiators would lose a disk.\n\n" + targetNameHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			number, err := parseLUN(lun)
			if err != nil {
				return err
			}
			req := &api.RemoveLUNRequest{Target: targetName(args[0]), Number: number, Force: force}
			if (len(args) == 2) == (number != nil) {
				return block.Errorf(block.Invalid, "give either the volume or its --lun")
			}
			if len(args) == 2 {
				req.Volume = args[1]
			}
			before, err := allTargets(cmd.Context(), r)
			if err != nil {
				return err
			}
			if force {
				err := confirmCut(cmd.Context(), r, consent,
					"This removes the LUN from "+req.Target+". Those of its sessions that see it lose a disk.",
					func(s *api.ISCSISession) bool { return strings.EqualFold(s.Target, req.Target) })
				if err != nil {
					return err
				}
			}
			l, err := call(cmd.Context(), r, "removing the LUN", r.API().ISCSI.RemoveLUN, req)
			if err != nil {
				return err
			}
			return r.Print(JSON(l), func(w io.Writer) {
				fmt.Fprintf(w, "%s is not LUN %d of %s any more\n", textfmt.OrDash(l.Volume), l.Number, l.Target)
				writeClosed(w, before.Targets, l.Target, l)
			})
		},
	}
	cmd.Flags().StringVar(&lun, "lun", "", "number of the LUN, instead of VOLUME")
	cmd.Flags().BoolVar(&force, "force", false, "remove it even while sessions see it")
	consent.Register(cmd)
	term.FlagOnly(cmd, "lun", "force")
	return cmd
}
