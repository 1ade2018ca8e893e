package notify

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"mime"
	"net/http"
	"net/url"
	"strings"

	"golang.org/x/net/http/httpproxy"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

// maxNtfyText stays below the 4 KiB at which ntfy turns a message into an attachment.
const maxNtfyText = 4000

// slackText keeps a text from becoming a link or a mention. Mattermost takes a bare @all for one.
var slackText = strings.NewReplacer("&", "&amp;", "<", "&lt;", ">", "&gt;", " @", " @\u200b")

func httpRequest(ctx context.Context, c meta.Channel, m message) (_ *http.Request, err error) {
	var body []byte
	method, header := http.MethodPost, http.Header{"Content-Type": {"application/json"}}
	switch c.Kind {
	case kindHeartbeat:
		method, header = http.MethodGet, http.Header{"Cache-Control": {"no-cache"}}
	case kindSlack:
		body, err = json.Marshal(map[string]any{"text": slackText.Replace(m.title() + "\n\n" + m.text()),
			"mrkdwn": false, "unfurl_links": false, "unfurl_media": false})
	case kindNtfy:
		if body = []byte(m.text()); len(body) > maxNtfyText {
			body = append(bytes.ToValidUTF8(body[:maxNtfyText], nil), "…\n`firn health` shows the rest."...)
		}
		header.Set("Content-Type", "text/plain; charset=utf-8")
		header.Set("Title", mime.BEncoding.Encode("utf-8", m.title()))
		header.Set("Tags", map[string]string{api.SeverityError: "rotating_light", api.SeverityWarning: "warning",
			"ok": "white_check_mark"}[m.severity()])
		if m.severity() == api.SeverityError {
			header.Set("Priority", "high")
		}
	case kindWebhook:
		body, err = json.Marshal(struct {
			message
			Severity string `json:"severity"`
			Title    string `json:"title"`
			Text     string `json:"text"`
		}{m, m.severity(), m.title(), m.text()})
	default:
		err = failure("the sending gateway does not know this kind of channel; upgrade it")
	}
	if err != nil {
		return nil, err
	}
	r, err := http.NewRequestWithContext(ctx, method, c.Secrets.URL, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.Header = header
	header.Set("User-Agent", "firn")
	if c.Secrets.User != "" {
		r.SetBasicAuth(c.Secrets.User, c.Secrets.Secret)
	} else if c.Secrets.Secret != "" {
		header.Set("Authorization", "Bearer "+c.Secrets.Secret)
	}
	return r, nil
}

// proxyOf reads the environment itself, since `firn up` turns http.ProxyFromEnvironment off for its etcd.
func proxyOf(r *http.Request) (*url.URL, error) {
	return httpproxy.FromEnvironment().ProxyFunc()(r.URL)
}

func sendHTTP(ctx context.Context, c meta.Channel, secure *tls.Config, m message) error {
	r, err := httpRequest(ctx, c, m)
	if err != nil {
		return err
	}
	// Unlike a client, a transport follows no redirect.
	transport := &http.Transport{Proxy: proxyOf, DialContext: dialer.DialContext,
		TLSClientConfig: secure, TLSHandshakeTimeout: sendTime, DisableKeepAlives: true,
		MaxResponseHeaderBytes: maxAnswer}
	defer transport.CloseIdleConnections()
	answer, err := transport.RoundTrip(r)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	status := fmt.Sprintf("the server answers %d %s", answer.StatusCode, http.StatusText(answer.StatusCode))
	switch answer.StatusCode / 100 {
	case 2:
		return nil
	case 3:
		status += "; redirects are not followed, so give the final URL"
	}
	return failure(status)
}
