package attach

import (
	"cmp"
	"crypto/tls"
	"io"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/host/locate"
	"firn.io/firn/internal/address"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/certs"
	"firn.io/firn/nbd/attach"
)

// Options say how a volume is attached. Start and Keep make the paths in them absolute.
type Options struct {
	// Gateways are NBD addresses, in order of preference.
	Gateways []string
	// DefaultGateways is true if nobody has chosen Gateways. A device that is taken over then keeps its own.
	DefaultGateways bool
	// Search finds the cluster, whose gateways and certificates then replace Gateways. TLS turns it off.
	Search      locate.Search
	Connections int
	// Device is /dev/nbdN, or empty for any free one.
	Device string
	// BlockSize is the logical block size of the device, or 0 for the volume's.
	BlockSize int
	// DeadTime, RequestTime and Exclusive are as in attach.Config.
	DeadTime, RequestTime time.Duration
	Exclusive             bool
	// Wait is how long to keep trying if no gateway answers at first.
	Wait time.Duration
	// HTTP is the address for health checks and metrics, or empty.
	HTTP string
	// Summary draws the page at / there, as in daemon.HTTPConfig.
	Summary func(w http.ResponseWriter, problem error)
	// RunDir is the folder with the state of this machine's attachments.
	RunDir string
	// LogLevel is that of the background process.
	LogLevel string
	TLS      certs.Files
	Key      KeyOptions
	// TokenFile has the token to present to the gateways, or is empty.
	TokenFile string
	// Stderr receives the complaints of Key.Command.
	Stderr io.Writer

	certificates *certs.Certificates
}

func (o *Options) config(name string) (attach.Config, error) {
	cfg := attach.Config{Export: name, Gateways: o.Gateways, Connections: o.Connections, Index: -1,
		BlockBytes: o.BlockSize, RequestTime: o.RequestTime, DeadTime: o.DeadTime, Exclusive: o.Exclusive}
	volume, snapshot, isSnapshot := meta.CutSnapshotName(name)
	err := meta.CheckVolumeName(volume)
	if isSnapshot {
		err = cmp.Or(err, meta.CheckSnapshotName(snapshot))
	}
	switch {
	case err != nil:
		return cfg, err
	case isSnapshot && o.Exclusive:
		return cfg, block.Errorf(block.Invalid,
			"%s is a snapshot, which nobody can write: attach it without --exclusive", name)
	}
	if err := o.Key.check(); err != nil {
		return cfg, err
	}
	if o.RunDir, err = filepath.Abs(o.RunDir); err != nil { // the background process runs in another folder
		return cfg, err
	}
	for i, g := range o.Gateways {
		if path, unix := strings.CutPrefix(g, "unix:"); unix && path != "" {
			if path, err = filepath.Abs(path); err != nil {
				return cfg, err
			}
			o.Gateways[i] = "unix:" + path
		}
		if err := address.Check("--gateway", o.Gateways[i]); err != nil {
			return cfg, err
		}
	}
	if o.Device != "" {
		index, ok := attach.ParseDevice(o.Device)
		if !ok {
			return cfg, block.Errorf(block.Invalid, "--device %q: write /dev/nbdN", o.Device)
		}
		cfg.Index = index
	}
	return cfg, cmp.Or(o.secure(&cfg), o.present(&cfg))
}

// present makes the device read its token anew for each connection, so that one that expires can be replaced.
func (o *Options) present(cfg *attach.Config) (err error) {
	if o.TokenFile == "" {
		return nil
	}
	if o.TokenFile, err = filepath.Abs(o.TokenFile); err != nil {
		return err
	}
	first, err := locate.ReadToken(o.TokenFile)
	cfg.Token = func() string {
		if token, err := locate.ReadToken(o.TokenFile); err == nil {
			return token
		}
		return first
	}
	return err
}

// secure sets up TLS if the flags ask for it. It makes the file paths absolute, because the
// background process runs in another folder.
func (o *Options) secure(cfg *attach.Config) (err error) {
	switch {
	case o.TLS == (certs.Files{}):
		return nil
	case o.TLS.CA == "":
		return block.Errorf(block.Invalid, "--tls-cert and --tls-key need --tls-ca, which verifies the gateways")
	case (o.TLS.Cert == "") != (o.TLS.Key == ""):
		return block.Errorf(block.Invalid, "--tls-cert and --tls-key must be given together")
	}
	for _, file := range []*string{&o.TLS.CA, &o.TLS.Cert, &o.TLS.Key} {
		if *file != "" {
			if *file, err = filepath.Abs(*file); err != nil {
				return err
			}
		}
	}
	if o.certificates == nil { // already set if the keeper's devices share their certificates
		if o.certificates, err = o.TLS.Open("NBD", tls.VersionTLS12); err != nil {
			return err
		}
	}
	sessions := tls.NewLRUClientSessionCache(len(o.Gateways))
	cfg.RenewedTLS = func() *tls.Config {
		config := o.certificates.Config().Clone()
		config.ClientSessionCache = sessions
		return config
	}
	return nil
}
