//go:build e2e || system || long

package life

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"firn.io/firn/api"
)

// One target and one account are enough for iSCSI to meet the other features. Sessions are in test/e2e.
const target, account = "iqn.2020-01.org.example:disks", "host-a"

// iscsiFacts describes the targets and accounts.
func (w *world) iscsiFacts() (facts []string) {
	rpc := api.NewISCSIAdminClient(w.conn.Load())
	for _, t := range ask(w, rpc.ListTargets).Targets {
		facts = append(facts, "target", fmt.Sprint("redirect ", t.Redirect))
		for _, l := range t.Luns {
			facts = append(facts, fmt.Sprint("lun ", l.Number))
		}
		if len(t.Rules) > 0 {
			facts = append(facts, "rule")
		}
		if len(t.Accounts) > 0 {
			facts = append(facts, "assigned")
		}
	}
	if len(ask(w, rpc.ListAccounts).Accounts) > 0 {
		facts = append(facts, "account")
	}
	return facts
}

func (w *world) hasTargets() bool { return slices.Contains(w.iscsiFacts(), "target") }

// iscsi returns the entry of a command that is drawn when the facts in before hold, and after which the fact
// after holds. A fact that begins with ! must not hold.
func iscsi(name, args, before, after string) operation {
	holds := func(w *world, wanted string) bool {
		facts := w.iscsiFacts()
		return !slices.ContainsFunc(strings.FieldsFunc(wanted, func(r rune) bool { return r == ',' }),
			func(fact string) bool {
				fact, not := strings.CutPrefix(fact, "!")
				return slices.Contains(facts, fact) == not
			})
	}
	weight := 0.7
	if after == "" {
		weight = 0.2
	}
	return operation{name: "iscsi " + name, weight: weight, theme: volumes, plan: func(w *world, d dice) *step {
		v := w.volume(d)
		if v == nil || !holds(w, before) {
			return nil
		}
		secret, config := filepath.Join(w.dir, "secret"), filepath.Join(w.dir, "gotgt.json")
		w.must(os.WriteFile(secret, fmt.Appendf(nil, "the-secret-of-step-%d", w.number), 0o600))
		w.must(os.WriteFile(config, fmt.Appendf(nil,
			`{"storages":[{"deviceID":1,"path":"/disk"}],"iscsitargets":{%q:{"luns":{"0":1}}}}`, target), 0o600))
		line := strings.NewReplacer("TARGET", target, "ACCOUNT", account, "VOLUME", v.name, "SECRET", secret,
			"CONFIG", config).Replace("iscsi " + name + " " + args)
		return &step{args: strings.Fields(line), check: func(o *outcome) {
			if !o.paired && !holds(w, after) {
				w.fail(falseSuccess, "%q does not hold: %q", after, w.iscsiFacts())
			}
		}}
	}}
}

var iscsiOperations = []operation{
	iscsi("import", "CONFIG --map /disk=VOLUME", "!target", "lun 0"),
	iscsi("target create", "TARGET", "!target", "target"),
	iscsi("target set", "TARGET redirect=on", "redirect false", "redirect true"),
	iscsi("target rm", "TARGET", "target", "!target"),
	iscsi("target show", "TARGET", "target", ""),
	iscsi("target ls", "", "", ""),
	iscsi("lun add", "TARGET VOLUME --lun 0", "target,!lun 0", "lun 0"),
	iscsi("lun rm", "TARGET --lun 0", "lun 0", "!lun 0"),
	iscsi("lun ls", "", "target", ""),
	iscsi("acl add", "TARGET --any", "target,!rule", "rule"),
	iscsi("acl rm", "TARGET --any", "rule", "!rule"),
	iscsi("acl ls", "", "target", ""),
	iscsi("account create", "ACCOUNT --secret-file SECRET", "!account", "account"),
	iscsi("account set-secret", "ACCOUNT --secret-file SECRET", "account", ""),
	iscsi("account assign", "ACCOUNT TARGET", "account,target,!assigned", "assigned"),
	iscsi("account unassign", "ACCOUNT TARGET", "assigned", "!assigned"),
	iscsi("account rm", "ACCOUNT --force", "account", "!account"),
	iscsi("account ls", "", "account", ""),
	iscsi("session ls", "", "target", ""),
	iscsi("session close", "up/1", "target", ""),
}
