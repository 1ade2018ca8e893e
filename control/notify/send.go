package notify

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"syscall"
	"time"

	"firn.io/firn/cluster/meta"
)

const (
	// sendTime bounds one attempt to deliver a message.
	sendTime = 15 * time.Second
	// maxAnswer bounds what is read from a mail server, and the headers of a web server.
	maxAnswer = 256 << 10
)

// failure is a reason that anybody may see: it has nothing of the URL, and no text of the server.
type failure string

func (f failure) Error() string { return string(f) }

// send makes one attempt. Its error is a failure.
func send(ctx context.Context, c meta.Channel, m message) error {
	ctx, cancel := context.WithTimeout(ctx, sendTime)
	defer cancel()
	u, err := url.Parse(c.Secrets.URL)
	if err != nil {
		return failure("its URL is not valid")
	}
	secure := &tls.Config{}
	if c.Authorities != "" {
		secure.RootCAs = x509.NewCertPool()
		secure.RootCAs.AppendCertsFromPEM([]byte(c.Authorities))
	}
	if c.Kind == kindMail {
		err = sendMail(ctx, c, u, secure, m)
	} else {
		err = sendHTTP(ctx, c, secure, m)
	}
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return failure(fmt.Sprintf("the server does not answer within %v", sendTime))
	}
	return explain(err)
}

func explain(err error) failure {
	var own failure
	var errno syscall.Errno
	switch {
	case errors.As(err, &own):
		return own
	case errors.As(err, new(*net.DNSError)):
		return "the server's name cannot be resolved"
	case errors.As(err, new(x509.HostnameError)):
		return "the server's certificate is for another name"
	case errors.As(err, new(x509.CertificateInvalidError)):
		return "the server's certificate has expired or is not valid, or the gateway's clock is wrong"
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return "the server's certificate is not trusted; give its authority with --ca"
	case errors.As(err, &errno):
		return failure(errno.Error())
	}
	return "the server hangs up, or speaks another protocol; check the URL's scheme and port"
}

var dialer = net.Dialer{Control: func(_, addr string, _ syscall.RawConn) error { return checkPeer(addr) }}

// checkPeer refuses link-local addresses, where clouds serve the credentials of a machine.
func checkPeer(addr string) error {
	if a, err := netip.ParseAddrPort(addr); err == nil && a.Addr().Unmap().IsLinkLocalUnicast() {
		return failure("the server has a link-local address, which is not allowed")
	}
	return nil
}
