package notify

import (
	"cmp"
	"crypto/x509"
	"net/mail"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

// The kinds of channels. They are stored.
const (
	kindWebhook   = "webhook"
	kindSlack     = "slack"
	kindNtfy      = "ntfy"
	kindMail      = "mail"
	kindHeartbeat = "heartbeat"
)

const (
	// defaultPeriod and maxPeriod apply to a channel's delay, and to the time between heartbeats.
	defaultPeriod = time.Minute
	maxPeriod     = 24 * time.Hour
	// maxSetting bounds a URL, a user and a secret, in bytes.
	maxSetting     = 2 << 10
	maxAuthorities = 64 << 10
	maxRecipients  = 16
	maxAddress     = 254
)

func invalid(format string, args ...any) error { return block.Errorf(block.Invalid, format, args...) }

// channelOf checks a request, and fills in the defaults. Its errors quote no secret.
func channelOf(r *api.AddChannelRequest) (c meta.Channel, err error) {
	u, err := parseURL(r.Url)
	if err := cmp.Or(meta.CheckChannelName(r.Name), err); err != nil {
		return c, err
	}
	c = meta.Channel{ID: block.FormatUUID(block.NewUUID()), Name: r.Name, Kind: cmp.Or(r.Kind, kindOf(u)),
		ErrorsOnly: r.ErrorsOnly, Authorities: string(r.Authorities),
		Secrets: meta.ChannelSecrets{URL: r.Url, User: r.User, Secret: r.Secret}}
	if err := cmp.Or(checkKind(c.Kind, u, r), checkCredentials(u, r)); err != nil {
		return c, err
	}
	if c.Kind == kindHeartbeat {
		c.Every, err = period("--every", r.EverySeconds)
		return c, err
	}
	if c.Delay, err = period("--delay", r.DelaySeconds); err != nil || c.Kind != kindMail {
		return c, err
	}
	for _, text := range r.To {
		to, err := mailAddress("--to", text)
		if err != nil {
			return c, err
		}
		c.To = append(c.To, to)
	}
	c.From, err = mailAddress("--from", cmp.Or(r.From, c.To[0]))
	return c, err
}

func parseURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	switch {
	case len(text) > maxSetting:
		return nil, invalid("the URL has more than %d bytes: use a shorter one", maxSetting)
	case err != nil || u.Hostname() == "" || strings.Contains(text, " ") || textfmt.Printable(u.Host) != u.Host ||
		u.Scheme != "http" && u.Scheme != "https" && mailPorts[u.Scheme] == "":
		return nil, invalid("the URL is not valid: write it as https://HOST/PATH, or for mail as smtp://HOST")
	case u.User != nil:
		return nil, invalid("the URL has a user in it: give that with --user, and the password with --secret-file")
	case kindOf(u) == kindMail && (len(u.Path) > 1 || u.RawQuery != ""):
		return nil, invalid("the URL of a mail server has only a host and a port: give the recipients with --to")
	}
	if port, err := strconv.ParseUint(cmp.Or(u.Port(), "1"), 10, 16); err != nil || port == 0 {
		return nil, invalid("the URL has an impossible port: use 1 to 65535")
	}
	return u, nil
}

func kindOf(u *url.URL) string {
	if mailPorts[u.Scheme] != "" {
		return kindMail
	}
	known := map[string]string{"hooks.slack.com": kindSlack, "ntfy.sh": kindNtfy, "hc-ping.com": kindHeartbeat}
	return cmp.Or(known[strings.ToLower(u.Hostname())], kindWebhook)
}

// checkKind refuses settings that a kind would ignore.
func checkKind(kind string, u *url.URL, r *api.AddChannelRequest) error {
	switch isMail := kind == kindMail; {
	case !slices.Contains([]string{kindWebhook, kindSlack, kindNtfy, kindMail, kindHeartbeat}, kind):
		return invalid("--kind %.20q: use webhook, slack, ntfy, mail or heartbeat", kind)
	case isMail != (kindOf(u) == kindMail):
		return invalid("the URL does not fit the kind %s: mail needs smtp:// or smtps://, and all others https:// or http://", kind)
	case kind == kindNtfy && len(u.Path) < 2:
		return invalid("the URL lacks the topic: write it as https://HOST/TOPIC")
	case isMail && (len(r.To) == 0 || len(r.To) > maxRecipients):
		return invalid("--to: mail needs 1 to %d recipients", maxRecipients)
	case !isMail && (len(r.To) > 0 || r.From != ""):
		return invalid("--to and --from are for mail: leave them out, or give a URL such as smtp://HOST")
	case kind != kindHeartbeat && r.EverySeconds != 0:
		return invalid("--every is for heartbeats: leave it out, or add --kind heartbeat")
	case kind == kindHeartbeat && (r.DelaySeconds != 0 || r.ErrorsOnly):
		return invalid("--delay and --errors-only are not for a heartbeat, which reports no problems: leave them out")
	}
	return nil
}

func checkCredentials(u *url.URL, r *api.AddChannelRequest) error {
	bad := func(text string) bool { return len(text) > maxSetting || strings.ContainsFunc(text, textfmt.IsControl) }
	switch {
	case bad(r.User):
		return invalid("--user must be one line of at most %d bytes", maxSetting)
	case bad(r.Secret):
		return invalid("the secret must be one line of at most %d bytes", maxSetting)
	case r.User != "" && r.Secret == "":
		return invalid("the secret is missing: --user needs a password, from --secret-file")
	case kindOf(u) == kindMail && r.User == "" && r.Secret != "":
		return invalid("--user is missing: a mail server needs it with the password")
	case u.Scheme == plainMail && r.Secret != "":
		return invalid("the secret would be sent unencrypted: use smtp:// or smtps://")
	case len(r.Authorities) > maxAuthorities:
		return invalid("--ca has more than %d KiB: give only the server's own authority", maxAuthorities>>10)
	case len(r.Authorities) > 0 && !x509.NewCertPool().AppendCertsFromPEM(r.Authorities):
		return invalid("--ca has no certificate: give a PEM file")
	}
	return nil
}

func period(flag string, seconds int64) (time.Duration, error) {
	if seconds < 0 || seconds > int64(maxPeriod/time.Second) {
		return 0, invalid("%s: use 1s to 24h", flag)
	}
	return cmp.Or(time.Duration(seconds)*time.Second, defaultPeriod), nil
}

// mailAddress returns an address that needs no quotes, in a header or in a command of SMTP.
func mailAddress(flag, text string) (string, error) {
	a, err := mail.ParseAddress(text)
	if err != nil || len(a.Address) > maxAddress || strings.Count(a.Address, "@") != 1 ||
		strings.ContainsFunc(a.Address,
			func(r rune) bool { return r <= ' ' || r > '~' || strings.ContainsRune(`"(),:;<>\`, r) }) {
		return "", invalid("%s %.80q: write one address in ASCII, such as ops@example.com", flag, text)
	}
	return a.Address, nil
}

func present(c meta.ChannelState) *api.Channel {
	out := &api.Channel{Name: c.Name, Kind: c.Kind, To: c.To, ErrorsOnly: c.ErrorsOnly,
		DelaySeconds: int64(c.Delay / time.Second), EverySeconds: int64(c.Every / time.Second),
		Failure: c.Outbox.Failure, Waiting: uint32(len(c.Outbox.Waiting)), LastSent: c.Outbox.LastSent}
	if u, err := url.Parse(c.Secrets.URL); err == nil {
		out.Server = u.Scheme + "://" + strings.ToValidUTF8(u.Host, "?")
	}
	return out
}
