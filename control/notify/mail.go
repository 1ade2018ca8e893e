package notify

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"mime"
	"mime/quotedprintable"
	"net"
	"net/smtp"
	"net/textproto"
	"net/url"
	"slices"
	"strings"
	"time"

	"firn.io/firn/cluster/meta"
)

const plainMail = "smtp+insecure"

// mailPorts has the schemes of mail, with their default ports.
var mailPorts = map[string]string{"smtp": "587", "smtps": "465", plainMail: "25"}

// partly is the failure of a mail that has reached some of its recipients. It is not repeated.
const partly failure = "the mail server refuses some of the recipients"

// boundedConn limits what is read, since package smtp takes answers of any length.
type boundedConn struct {
	net.Conn
	rest io.Reader
}

func (c boundedConn) Read(p []byte) (int, error) { return c.rest.Read(p) }

func sendMail(ctx context.Context, c meta.Channel, u *url.URL, secure *tls.Config, m message) error {
	raw, err := dialer.DialContext(ctx, "tcp", net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), mailPorts[u.Scheme])))
	if err != nil {
		return err
	}
	defer raw.Close()
	defer context.AfterFunc(ctx, func() { raw.Close() })()
	var conn net.Conn = boundedConn{raw, io.LimitReader(raw, maxAnswer)}
	if secure.ServerName = u.Hostname(); u.Scheme == "smtps" {
		conn = tls.Client(conn, secure)
	}
	server, err := smtp.NewClient(conn, u.Hostname())
	if err == nil {
		err = server.Hello(addressLiteral(raw.LocalAddr().(*net.TCPAddr).IP))
	}
	if err != nil {
		return refused("the connection", err)
	}
	if u.Scheme == "smtp" {
		if offered, _ := server.Extension("STARTTLS"); !offered {
			return failure("the mail server offers no STARTTLS; use smtps://, or smtp+insecure:// for a relay without TLS")
		}
		if err := server.StartTLS(secure); err != nil {
			return refused("STARTTLS", err)
		}
	}
	if c.Secrets.User != "" {
		if err := server.Auth(&password{ChannelSecrets: c.Secrets}); err != nil {
			return refused("the user or the password", err)
		}
	}
	return submit(server, c, m)
}

// addressLiteral is the name in the greeting. Many servers refuse "localhost", and names without a domain.
func addressLiteral(ip net.IP) string {
	if ip.To4() == nil {
		return "[IPv6:" + ip.String() + "]"
	}
	return "[" + ip.String() + "]"
}

func submit(server *smtp.Client, c meta.Channel, m message) error {
	if err := server.Mail(c.From); err != nil {
		return refused("the address of --from", err)
	}
	gone := 0 // a mailbox that was closed must not silence the others
	for _, to := range c.To {
		err := server.Rcpt(to)
		if answer, ok := errors.AsType[*textproto.Error](err); ok && answer.Code >= 500 && gone < len(c.To)-1 {
			gone++
		} else if err != nil {
			return refused("an address of --to", err)
		}
	}
	w, err := server.Data()
	if err == nil {
		_, err = w.Write(letter(c, m))
		err = cmp.Or(err, w.Close())
	}
	if err != nil {
		return refused("the message", err)
	}
	_ = server.Quit() // it has taken the message
	if gone > 0 {
		return partly
	}
	return nil
}

func refused(what string, err error) error {
	if answer, ok := errors.AsType[*textproto.Error](err); ok {
		return failure(fmt.Sprintf("the mail server refuses %s with code %d", what, answer.Code))
	}
	return err
}

func letter(c meta.Channel, m message) []byte {
	var b bytes.Buffer
	_, domain, _ := strings.Cut(c.From, "@")
	for _, line := range []string{
		"From: Firn <" + c.From + ">",
		"To: " + strings.Join(c.To, ",\r\n "),
		"Subject: " + mime.BEncoding.Encode("utf-8", m.title()),
		"Date: " + m.Time.Format(time.RFC1123Z),
		"Message-ID: <" + m.ID + "@" + domain + ">",
		"Auto-Submitted: auto-generated",
		"MIME-Version: 1.0",
		"Content-Type: text/plain; charset=utf-8",
		"Content-Transfer-Encoding: quoted-printable",
		"",
	} {
		b.WriteString(line + "\r\n")
	}
	body := quotedprintable.NewWriter(&b)
	io.WriteString(body, m.text())
	body.Close()
	return b.Bytes()
}

// password signs in with PLAIN, or with LOGIN, which package smtp lacks.
type password struct {
	meta.ChannelSecrets
	answers []string
}

func (p *password) Start(server *smtp.ServerInfo) (string, []byte, error) {
	switch {
	case server.TLS && slices.Contains(server.Auth, "PLAIN"):
		return "PLAIN", []byte("\x00" + p.User + "\x00" + p.Secret), nil
	case server.TLS && slices.Contains(server.Auth, "LOGIN"):
		p.answers = []string{p.User, p.Secret}
		return "LOGIN", nil, nil
	}
	return "", nil, failure("the mail server takes no password by PLAIN or LOGIN; leave out --user")
}

func (p *password) Next(_ []byte, more bool) (answer []byte, err error) {
	if !more {
		return nil, nil
	}
	if len(p.answers) == 0 {
		return nil, failure("the mail server asks for more than a user and a password")
	}
	answer, p.answers = []byte(p.answers[0]), p.answers[1:]
	return answer, nil
}
