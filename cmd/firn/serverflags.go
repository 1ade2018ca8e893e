package main

import (
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"firn.io/firn/cmd/firn/term"
	"firn.io/firn/server"
)

// frontendFlags adds the flags that `firn gateway` and `firn up` share. The defaults are the values in cfg.
// ssdDefault ends the help of --ssd.
func frontendFlags(cmd *cobra.Command, cfg *server.FrontendConfig, ssdDefault string) {
	f := cmd.Flags()
	f.StringVar(&cfg.NBD, "nbd", cfg.NBD, "serve NBD here: HOST:PORT or unix:PATH")
	f.StringVar(&cfg.API, "api", cfg.API, "serve the admin API here, for commands and other gateways")
	f.StringVar(&cfg.Advertise, "advertise", "",
		"HOST:PORT at which other gateways reach --api (default: its address, or this machine's)")
	f.StringVar(&cfg.AdvertiseNBD, "advertise-nbd", "",
		"HOST:PORT at which clients reach --nbd (default: its address, or this machine's)")
	f.IntVar(&cfg.NBDConnections, "nbd-connections", cfg.NBDConnections,
		"NBD connections to volumes that one host may have; each may take 2 MiB of memory")
	term.HTTPFlags(f, &cfg.HTTP, "serve /healthz, /readyz, /metrics, the status page, the console and REST here")
	f.StringVar(&cfg.Console.Cert, "http-cert", "", "PEM certificate for HTTPS on --http (default: the cluster's)")
	f.StringVar(&cfg.Console.Key, "http-key", "", "PEM key of --http-cert")
	f.StringVar(&cfg.Console.URL, "advertise-http", "",
		"`URL` at which browsers reach --http, such as a proxy's (default: its address, or this machine's)")
	term.TLSFlags(cmd.PersistentFlags(), &cfg.TLS)
	f.StringSliceVar(&cfg.LocalUsers, "local-users", nil,
		"`USERS` and @groups of this machine that are admins, such as root,firn,@firn; the others need grants (default all)")
	nbdTLSFlags(f, &cfg.NBDTLS)
	iscsiFlags(f, &cfg.ISCSI)
	f.Var(&cfg.Memory.Bytes, "memory", "size of the cache in memory; 0: no cache, not even on an SSD")
	f.StringVar(&cfg.SSD.Dir, "ssd", "",
		"also cache reads in this folder on an SSD, which no other gateway uses"+ssdDefault)
	f.Var(&cfg.SSD.Bytes, "ssd-size",
		"size of the cache on the SSD; the default is reduced if there is little room; 0: none")
}

func nbdTLSFlags(f *pflag.FlagSet, cfg *server.NBDTLSConfig) {
	f.StringVar(&cfg.Mode, "nbd-tls", "",
		"TLS for NBD: off, on (clients may use it) or require (default: require with --nbd-tls-cert, else off)")
	f.StringVar(&cfg.Cert, "nbd-tls-cert", "", "PEM certificate shown to NBD clients")
	f.StringVar(&cfg.Key, "nbd-tls-key", "", "PEM key of --nbd-tls-cert")
	f.StringVar(&cfg.CA, "nbd-tls-ca", "",
		"PEM authorities of NBD clients' certificates; empty: clients need no certificate")
	f.StringArrayVar(&cfg.Allow, "nbd-allow", nil,
		"VOLUME=NAME: let clients whose certificate has NAME use VOLUME (*: any), and refuse all others; may be repeated")
}

func iscsiFlags(f *pflag.FlagSet, cfg *server.ISCSIConfig) {
	f.StringVar(&cfg.Addr, "iscsi", "",
		"serve volumes over iSCSI here: HOST:PORT, or HOST for port 3260; empty: nowhere")
	f.StringVar(&cfg.Advertise, "advertise-iscsi", "",
		"HOST:PORT at which initiators reach --iscsi (default: its address, or this machine's)")
	f.BoolVar(&cfg.Auto, "iscsi-auto", cfg.Auto,
		"offer each volume that no access rules close as a target open to everybody")
	f.IntVar(&cfg.Sessions, "iscsi-sessions", cfg.Sessions,
		"iSCSI sessions that this gateway may have; an initiator has one for each target")
}

func tierFlags(f *pflag.FlagSet, cfg *server.TierConfig) {
	f.StringVar(&cfg.URL, "tier", "",
		"object store for data that is no longer written: file:///DIR or s3://BUCKET/PREFIX?endpoint=`URL`")
	f.StringVar(&cfg.From, "tier-from", "",
		"with a new --tier: copy the cold data of this cluster from the object store at `URL`, which stays as it is")
	f.StringVar(&cfg.KeyFile, "store-key", "", "encrypt cold data with the key in this `FILE`; see 'firn store-key'")
	f.Var(&cfg.Keep, "tier-keep",
		"keep objects for this `TIME` after they are no longer needed, so that backups of the disks up to that age still find their cold data; m is minutes, mo months")
	f.Var(&cfg.After, "tier-after",
		"move data not written for this `TIME` there: 30min, 12h, 7d, 4w, 6mo; never: only by 'firn tier now'")
}

func repairFlags(f *pflag.FlagSet, cfg *server.RepairConfig) {
	f.Var(&cfg.Rate, "repair-rate",
		"most that a node sends each second to repair or move replicas (default: what the disks can spare)")
	f.IntVar(&cfg.Share, "repair-share", 0,
		"`PERCENT` of the time that repairs and moves take even on a busy disk (default 25)")
}

func rdmaFlags(f *pflag.FlagSet, cfg *server.RDMAConfig) {
	f.BoolVar(&cfg.On, "rdma", false, "send long payloads over RDMA where the other side can; needs firn-ucx")
	f.BoolVar(&cfg.Unencrypted, "rdma-unencrypted", false, "allow --rdma with TLS, which does not protect these payloads")
	f.Var(&cfg.Memory, "rdma-memory", "memory for payloads that is locked for the RDMA card (default 256M)")
	f.Var(&cfg.Min, "rdma-min", "shorter payloads stay on TCP (default 256K)")
}

func etcdFlags(f *pflag.FlagSet, cfg *server.EtcdConfig) {
	term.ListVar(f, &cfg.Endpoints, "etcd", "", "etcd endpoints, separated by commas; may be repeated")
	f.StringVar(&cfg.TLS.CA, "etcd-cacert", "", "PEM authorities of etcd's certificate (default: the system's)")
	f.StringVar(&cfg.TLS.Cert, "etcd-cert", "", "PEM certificate to show to etcd")
	f.StringVar(&cfg.TLS.Key, "etcd-key", "", "PEM key of --etcd-cert")
}

func replaceAfterFlag(f *pflag.FlagSet, after *time.Duration) {
	f.DurationVar(after, "replace-after", 0,
		"replace the replicas of a node that is down for this long, such as 30m; 0: never; set it on all nodes")
}

func diskIOFlags(f *pflag.FlagSet, c *server.DiskIO) {
	f.BoolVar(&c.NoRing, "no-io-uring", false, "read disks without io_uring, even where it is allowed")
	f.BoolVar(&c.NoFUA, "no-fua", false, "flush a disk's cache after each write, even if the disk offers FUA")
}
