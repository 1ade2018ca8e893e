package enroll

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/url"
	"time"

	"firn.io/firn/internal/block"
	"firn.io/firn/internal/textfmt"
)

const (
	// maxMessageBytes bounds a request and a response of the membership port.
	maxMessageBytes = 1 << 20
	// DialTime limits connecting to a server, and the TLS handshake.
	DialTime = 3 * time.Second
	// callTime limits a call.
	callTime = 30 * time.Second
	// SecretHeader carries the secret of an invitation.
	SecretHeader = "Firn-Invitation"
)

// refusal is the body of a response that is an error.
type refusal struct {
	Kind block.Kind `json:"kind"`
	Text string     `json:"text"`
}

// Caller makes calls to membership ports: JSON over HTTPS, never through a proxy.
type Caller struct {
	transport *http.Transport
	secret    string
}

// NewCaller returns a Caller that asks config for each new connection.
func NewCaller(config func() *tls.Config) *Caller {
	return &Caller{transport: &http.Transport{IdleConnTimeout: callTime,
		DialTLSContext: func(ctx context.Context, network, addr string) (net.Conn, error) {
			d := tls.Dialer{NetDialer: &net.Dialer{Timeout: DialTime}, Config: config()}
			return d.DialContext(ctx, network, addr)
		}}}
}

// Close ends the connections that are idle. The Caller can still be used.
func (c *Caller) Close() { c.transport.CloseIdleConnections() }

// Call sends a request to the server that has issued the token.
func (t Token) Call(ctx context.Context, path string, request, response any) error {
	c := NewCaller(t.tls)
	defer c.Close()
	c.secret = t.Secret()
	return c.Call(ctx, t.Addr, path, request, response)
}

// Call sends a request, and fills in response.
func (c *Caller) Call(ctx context.Context, to Address, path string, request, response any) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}
	target := url.URL{Scheme: "https", Host: string(to), Path: path}
	q, err := http.NewRequestWithContext(ctx, http.MethodPost, target.String(), bytes.NewReader(body))
	if err != nil {
		return block.Wrap(block.Invalid, err, "address %.80q", to)
	}
	q.Header.Set(SecretHeader, c.secret)
	r, err := c.transport.RoundTrip(q)
	if errors.Is(err, block.Denied) {
		return err
	} else if err != nil {
		return block.Errorf(block.Unavailable,
			"this machine gets no answer from %s (%v): start that server, or open that port in its firewall", to, err)
	}
	defer r.Body.Close()
	if body, err = io.ReadAll(io.LimitReader(r.Body, maxMessageBytes)); err != nil {
		return block.Wrap(block.Unavailable, err, "the answer of %s broke off, so try again", to)
	}
	if r.StatusCode == http.StatusOK && json.Unmarshal(body, response) == nil {
		return nil
	}
	var why refusal
	if json.Unmarshal(body, &why) != nil || why.Text == "" {
		return block.Errorf(block.Unsupported, "%s does not know this request: run the same version of Firn on both",
			to)
	}
	return block.Errorf(why.Kind, "%s", textfmt.OneLine(why.Text))
}

// Handler serves one call. Nothing of the request's body is read before prove has found out who calls.
func Handler[P, Q, A any](prove func(*http.Request) (P, error),
	serve func(context.Context, P, Q) (A, error)) http.HandlerFunc {
	respond := func(r *http.Request) (any, error) {
		caller, err := prove(r)
		if err != nil {
			return nil, err
		}
		var request Q
		if err := json.NewDecoder(io.LimitReader(r.Body, maxMessageBytes)).Decode(&request); err != nil {
			return nil, block.Wrap(block.Invalid, err, "the request")
		}
		return serve(r.Context(), caller, request)
	}
	return func(w http.ResponseWriter, r *http.Request) {
		response, err := respond(r)
		w.Header().Set("Content-Type", "application/json")
		if err != nil {
			w.Header().Set("Connection", "close")
			w.WriteHeader(http.StatusForbidden)
			response = refusal{block.KindOf(err), err.Error()}
		}
		_ = json.NewEncoder(w).Encode(response) // the caller notices
	}
}

// The calls of clients. Both take a ClientRequest, and return a ClientResponse.
const (
	// PathEnroll needs an invitation.
	PathEnroll = "/v1/enroll"
	// PathRefresh needs a certificate of the cluster.
	PathRefresh = "/v1/refresh"
)

// ClientRequest asks for the list of servers, and for a certificate.
type ClientRequest struct {
	// Claim is a random text that the client has stored before it first used the invitation. With the same one, an
	// attempt can be repeated.
	Claim string `json:"claim,omitzero"`
	// Name is what a node wants to be called. It counts only with a join secret.
	Name string `json:"name,omitzero"`
	// Key is a public key (PKIX, DER). Without it, no certificate is issued.
	Key []byte `json:"key,omitempty"`
}

// ClientResponse holds the contents of a client's profile, except for its key.
type ClientResponse struct {
	Cluster block.ClusterID `json:"cluster"`
	Roster  Roster          `json:"roster"`
	// Authorities and Certificate are PEM.
	Authorities string `json:"authorities"`
	Certificate string `json:"certificate,omitzero"`
}
