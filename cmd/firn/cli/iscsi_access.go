package cli

import (
	"cmp"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/internal/apijson"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// ruleFlags defines a rule: which initiators it is for, and which LUNs they see.
type ruleFlags struct {
	initiator, cidr string
	any             bool
	luns            []uint
}

func (f *ruleFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.initiator, "initiator", "", "iSCSI name of the initiator")
	cmd.Flags().StringVar(&f.cidr, "cidr", "", "network or address of the initiator")
	cmd.Flags().BoolVar(&f.any, "any", false, "any initiator, from anywhere")
	cmd.Flags().UintSliceVar(&f.luns, "lun", nil, "show only these LUNs; may be repeated (default: all)")
	cmd.Flags().Lookup("lun").DefValue = "" // otherwise the help adds "(default [])"
	term.FlagOnly(cmd, "initiator", "cidr", "any", "lun")
}

func (f *ruleFlags) given() bool {
	return f.initiator != "" || f.cidr != "" || f.any || len(f.luns) > 0
}

func (f *ruleFlags) rule(cmd *cobra.Command) (*api.ISCSIRule, error) {
	if f.any == (f.initiator != "" || f.cidr != "") {
		return nil, block.Errorf(block.Invalid,
			"say whom the rule is about: --initiator NAME, --cidr NETWORK, both, or --any; see `%s --help`",
			cmd.CommandPath())
	}
	r := &api.ISCSIRule{Initiator: f.initiator, Cidr: f.cidr}
	if len(f.luns) > 0 {
		r.Mask = &api.LUNMask{}
		for _, n := range f.luns {
			if n > meta.MaxLUN {
				return nil, block.Errorf(block.Invalid, "--lun %d: use 0 to %d", n, meta.MaxLUN)
			}
			r.Mask.Numbers = append(r.Mask.Numbers, uint32(n))
		}
	}
	return r, nil
}

func iscsiACL(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "acl", Short: "Manage which initiators may log in to a target, and which LUNs they see"}
	cmd.AddCommand(aclAdd(r), aclLs(r), aclRm(r))
	return cmd
}

const ruleHelp = `A rule names an initiator, a network, or both: then it applies to that initiator only
when it comes from that network. An initiator to which several rules apply sees the
LUNs of all of them.

` + targetNameHelp

func aclAdd(r *term.Remote) *cobra.Command {
	var rule ruleFlags
	cmd := &cobra.Command{
		Use: "add TARGET", Short: "Allow initiators to log in to a target", Args: cobra.ExactArgs(1),
		Long: "Allow initiators to log in to a target. Naming the same initiators again changes which\nLUNs they see, at once.\n\n" + ruleHelp,
		Example: `  firn iscsi acl add vms --initiator iqn.1993-08.org.debian:01:host-a
  firn iscsi acl add vms --cidr 192.0.2.0/24 --lun 0 --lun 3
  firn iscsi acl add vms --any`,
		RunE: func(cmd *cobra.Command, args []string) error {
			one, err := rule.rule(cmd)
			if err != nil {
				return err
			}
			name := targetName(args[0])
			s, err := call(cmd.Context(), r, "adding the rule", r.API().ISCSI.AddRule,
				&api.AddRuleRequest{Target: name, Rule: one})
			if err != nil {
				return err
			}
			shows := ""
			if one.Mask != nil {
				numbers := strings.ReplaceAll(fmt.Sprint(one.Mask.Numbers), " ", ", ")
				shows = ", and shows it LUN " + strings.Trim(numbers, "[]")
			}
			return ended(r, name, s, "%s lets in %s%s", name, subject(one), shows)
		},
	}
	rule.register(cmd)
	return cmd
}

func subject(r *api.ISCSIRule) string {
	rule := meta.ISCSIRule{Initiator: r.Initiator, CIDR: r.Cidr}
	return rule.Subject()
}

func aclRm(r *term.Remote) *cobra.Command {
	var rule ruleFlags
	cmd := &cobra.Command{
		Use: "rm TARGET", Short: "Remove a rule; sessions that only it allowed end", Args: cobra.ExactArgs(1),
		Long:    "Remove a rule. Sessions that no other rule allows end at once.\n\n" + ruleHelp,
		Example: "  firn iscsi acl rm vms --initiator iqn.1993-08.org.debian:01:host-a",
		RunE: func(cmd *cobra.Command, args []string) error {
			one, err := rule.rule(cmd)
			if err != nil {
				return err
			}
			name := targetName(args[0])
			s, err := call(cmd.Context(), r, "removing the rule", r.API().ISCSI.RemoveRule,
				&api.RemoveRuleRequest{Target: name, Rule: one})
			if err != nil {
				return err
			}
			return ended(r, name, s, "%s has no rule about %s any more", name, subject(one))
		},
	}
	cmd.Flags().StringVar(&rule.initiator, "initiator", "", "iSCSI name of the rule")
	cmd.Flags().StringVar(&rule.cidr, "cidr", "", "network of the rule")
	cmd.Flags().BoolVar(&rule.any, "any", false, "the rule for any initiator")
	term.FlagOnly(cmd, "initiator", "cidr", "any")
	return cmd
}

func formatLUNs(luns []uint32) string {
	return strings.ReplaceAll(strings.Trim(fmt.Sprint(luns), "[]"), " ", ",")
}

func writeRules(w io.Writer, targets ...*api.ISCSITarget) {
	fmt.Fprintln(w, "INITIATOR\tFROM\tLUNS\tTARGET")
	for _, t := range targets {
		for _, r := range t.Rules {
			luns := "all"
			if r.Mask != nil {
				luns = formatLUNs(r.Mask.Numbers)
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", cmp.Or(r.Initiator, "any"), cmp.Or(r.Cidr, "anywhere"), luns, t.Name)
		}
	}
}

func aclLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls [TARGET]", Short: "List the rules of a target, or of all", Args: cobra.MaximumNArgs(1),
		Long: "List the rules of a target, or of all.\n\n" + targetNameHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			targets, err := someTargets(cmd.Context(), r, args)
			if err != nil {
				return err
			}
			return r.Print(apijson.Rules(targets...), func(w io.Writer) { writeRules(w, targets...) })
		},
	}
}

// secretFlag names the file with a secret. A secret must never be on the command line.
type secretFlag struct{ file string }

func (f *secretFlag) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.file, "secret-file", "", "read the secret from this file (default: standard input)")
}

// read returns the secret. It comes from a file or from standard input, without the line ending, or
// is typed at a terminal without being shown.
func (f *secretFlag) read(c *term.Console) (string, error) {
	secret, err := term.ReadSecret(f.file, c.In, c.Err, c.InTerminal, "Secret")
	if err != nil {
		return "", err
	}
	return secret, meta.CheckSecret(meta.Secret(secret))
}

func iscsiAccount(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{
		Use: "account", Short: "Manage CHAP accounts, and which targets they log in to",
		Long: `Manage CHAP accounts, for logins to targets or for discovery. With a
mutual account, the target authenticates to initiators that ask for it.

Secrets have 12 to 255 characters. They are read from --secret-file or standard input,
or typed, and never shown again.`,
		Example: `  head -c 18 /dev/urandom | base64 > secret
  firn iscsi account create host-a --secret-file secret
  firn iscsi account assign host-a vms`,
	}
	cmd.AddCommand(accountCreate(r), accountLs(r), accountSetSecret(r), accountAssign(r, false), accountAssign(r, true),
		accountRm(r))
	return cmd
}

func accountCreate(r *term.Remote) *cobra.Command {
	var secret secretFlag
	var mutual bool
	cmd := &cobra.Command{
		Use: "create NAME", Short: "Create an account; assign it to a target to use it", Args: cobra.ExactArgs(1),
		Example: "  firn iscsi account create host-a --secret-file secret\n  firn iscsi account create firn --mutual < other-secret",
		RunE: func(cmd *cobra.Command, args []string) error {
			text, err := secret.read(r.Console)
			if err != nil {
				return err
			}
			a, err := call(cmd.Context(), r, "creating the account", r.API().ISCSI.CreateAccount,
				&api.CreateAccountRequest{Name: args[0], Secret: text, Mutual: mutual})
			if err != nil {
				return err
			}
			return r.Print(JSON(a), func(w io.Writer) {
				fmt.Fprintf(w, "created account %s\nnext: firn iscsi account assign %s TARGET|discovery\n",
					a.Name, a.Name)
			})
		},
	}
	secret.register(cmd)
	cmd.Flags().BoolVar(&mutual, "mutual", false, "an account that targets use to authenticate themselves")
	term.FlagOnly(cmd, "mutual")
	return cmd
}

func accountLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Short: "List the accounts and their targets", Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			all, err := call(cmd.Context(), r, "listing accounts", r.API().ISCSI.ListAccounts,
				&api.ListAccountsRequest{})
			if err != nil {
				return err
			}
			return r.Print(listOf(all.Accounts), func(w io.Writer) {
				fmt.Fprintln(w, "ACCOUNT\tPROVES\tAT")
				for _, a := range all.Accounts {
					who := "initiators"
					if a.Mutual {
						who = "targets"
					}
					fmt.Fprintf(w, "%s\t%s\t%s\n", a.Name, who, textfmt.OrDash(strings.Join(a.Targets, ", ")))
				}
			})
		},
	}
}

func accountSetSecret(r *term.Remote) *cobra.Command {
	var secret secretFlag
	cmd := &cobra.Command{
		Use: "set-secret NAME", Short: "Change an account's secret; open sessions stay", Args: cobra.ExactArgs(1),
		Example: "  firn iscsi account set-secret host-a --secret-file new-secret",
		RunE: func(cmd *cobra.Command, args []string) error {
			text, err := secret.read(r.Console)
			if err != nil {
				return err
			}
			a, err := call(cmd.Context(), r, "changing the secret", r.API().ISCSI.SetSecret,
				&api.SetSecretRequest{Name: args[0], Secret: text})
			if err != nil {
				return err
			}
			return r.Print(JSON(a), func(w io.Writer) {
				fmt.Fprintf(w, "new logins of account %s need the new secret\n", a.Name)
			})
		},
	}
	secret.register(cmd)
	return cmd
}

func accountAssign(r *term.Remote, remove bool) *cobra.Command {
	cmd := &cobra.Command{
		Use: "assign NAME TARGET|discovery", Short: "Let an account log in to a target, or use discovery",
		Args: cobra.ExactArgs(2),
		Long: `Let an account log in to a target, or use discovery. From then on, CHAP is required
there: sessions that logged in without an account end. An acl must also allow the
initiator. A mutual account replaces the previous one.

` + targetNameHelp,
		Example: "  firn iscsi account assign host-a vms\n  firn iscsi account assign scanner discovery",
	}
	text := "account %s is assigned to %s"
	if remove {
		cmd.Use, cmd.Short = "unassign NAME TARGET|discovery",
			"Remove an account from a target; sessions that logged in with it end"
		cmd.Long = "Remove an account from a target, or from discovery. Sessions that logged in with it end\nat once. CHAP stays required there, even without any account, until\n'firn iscsi target set TARGET chap=off'.\n\n" + targetNameHelp
		cmd.Example = "  firn iscsi account unassign host-a vms"
		text = "account %s is not assigned to %s any more"
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		place := accountLocation(args[1])
		s, err := call(cmd.Context(), r, "changing the account", r.API().ISCSI.AssignAccount,
			&api.AssignAccountRequest{Name: args[0], Target: place, Remove: remove})
		if err != nil {
			return err
		}
		return ended(r, args[0], s, text, args[0], place)
	}
	return cmd
}

func accountRm(r *term.Remote) *cobra.Command {
	var force bool
	var consent term.Consent
	cmd := &cobra.Command{
		Use: "rm NAME", Short: "Remove an account", Args: cobra.ExactArgs(1),
		Long: "Remove an account. One that is assigned is only removed with --force: sessions\nthat logged in with it end, and CHAP stays required where it was assigned.",
		RunE: func(cmd *cobra.Command, args []string) error {
			if force {
				err := confirmCut(cmd.Context(), r, consent,
					"This removes account "+args[0]+" with its secret, and ends these sessions.",
					func(s *api.ISCSISession) bool { return s.Account == args[0] })
				if err != nil {
					return err
				}
			}
			s, err := call(cmd.Context(), r, "removing the account", r.API().ISCSI.RemoveAccount,
				&api.RemoveAccountRequest{Name: args[0], Force: force})
			if err != nil {
				return err
			}
			return ended(r, args[0], s, "removed account %s", args[0])
		},
	}
	cmd.Flags().BoolVar(&force, "force", false, "remove it even if it is assigned")
	consent.Register(cmd)
	term.FlagOnly(cmd, "force")
	return cmd
}

func iscsiSession(r *term.Remote) *cobra.Command {
	cmd := &cobra.Command{Use: "session", Short: "List and close sessions"}
	cmd.AddCommand(sessionLs(r), sessionClose(r))
	return cmd
}

func sessionLs(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "ls [TARGET]", Short: "List the sessions of a target, or of all, at every gateway",
		Args: cobra.MaximumNArgs(1), Long: "List the sessions of a target, or of all, at every gateway.\n\n" +
			targetNameHelp,
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &api.ListSessionsRequest{}
			if len(args) > 0 {
				req.Target = targetName(args[0])
			}
			all, err := call(cmd.Context(), r, "listing sessions", r.API().ISCSI.ListSessions, req)
			if err != nil {
				return err
			}
			return r.Print(JSON(all), func(w io.Writer) {
				fmt.Fprintln(w, "SESSION\tINITIATOR\tADDRESS\tTARGET\tACCOUNT\tLUNS\tCOMMANDS\tIN FLIGHT")
				for _, s := range all.Sessions {
					fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%d\t%d\n", apijson.SessionID(s), s.Initiator, s.Address,
						cmp.Or(s.Target, "(discovery)"), textfmt.OrDash(s.Account), textfmt.OrDash(formatLUNs(s.Luns)),
						s.Commands, s.InFlight)
				}
				if len(all.Silent) > 0 {
					fmt.Fprintf(w, "not known: the sessions at gateway %s, which does not answer\n",
						strings.Join(all.Silent, ", "))
				}
			})
		},
	}
}

func sessionClose(r *term.Remote) *cobra.Command {
	return &cobra.Command{
		Use: "close GATEWAY/NUMBER", Short: "End a session; its initiator may log in again", Args: cobra.ExactArgs(1),
		Long:    "End a session, given as 'firn iscsi session ls' shows it. Its initiator may log in again,\nunless an acl keeps it out.",
		Example: "  firn iscsi session close gw1/3",
		RunE: func(cmd *cobra.Command, args []string) error {
			gateway, number, ok := strings.Cut(args[0], "/")
			if !ok {
				gateway, number = "", args[0]
			}
			n, err := strconv.ParseUint(number, 10, 16)
			if err != nil {
				return block.Errorf(block.Invalid,
					"session %q: write it as `firn iscsi session ls` does, GATEWAY/NUMBER", args[0])
			}
			s, err := call(cmd.Context(), r, "closing the session", r.API().ISCSI.CloseSession,
				&api.CloseSessionRequest{Gateway: gateway, Tsih: uint32(n)})
			if err != nil {
				return err
			}
			return r.Print(JSON(s), func(w io.Writer) {
				fmt.Fprintf(w, "closed session %s of %s\n", apijson.SessionID(s), s.Initiator)
			})
		},
	}
}
