package main

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/cmd/firn/term"
)

// settings lists the flags that may come from the environment or from --config in every command that has them.
// None of them may allow a loss of data, or choose what a command deletes (O2).
var settings = strings.Fields(`
	json api profile timeout insecure tls-ca tls-cert tls-key nbd nbd-tls-ca nbd-tls-cert nbd-tls-key run-dir server
	replicas block-size quota iops bandwidth tier size snapshots if-missing every secret-file token-file once sort
	rdma rdma-unencrypted registered-only store-key external-keeper stop-wait
	disk notes http iscsi listen etcd etcd-cacert etcd-cert etcd-key no-fua no-io-uring
	balance controller encrypt foreground index-journal iscsi-auto node pprof read-only strict-reads wire`)

// onlySettingsAreConfigured confines the flags of cmd and of all commands below it to the command line, except
// for settings, and for the flags of servers that take a value. So a new flag gives no consent by mistake.
func onlySettingsAreConfigured(cmd *cobra.Command) {
	server := cmd.Flag("log-level") != nil
	confine := func(f *pflag.Flag) {
		if !slices.Contains(settings, f.Name) && f.Name != "config" && (!server || f.NoOptDefVal != "") {
			term.FlagOnly(cmd, f.Name)
		}
	}
	cmd.Flags().VisitAll(confine)
	cmd.PersistentFlags().VisitAll(confine)
	for _, sub := range cmd.Commands() {
		onlySettingsAreConfigured(sub)
	}
}
