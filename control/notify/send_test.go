package notify

import (
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"mime"
	"mime/quotedprintable"
	"net"
	"net/http"
	"net/http/httptest"
	"net/mail"
	"net/textproto"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"firn.io/firn/api"
	"firn.io/firn/cluster/meta"
)

const markup = "hôte <!channel> & @all\r\nBcc: x@y\r\n.\r\n"

func about(what string) message {
	m := message{Notification: newNotification("a"), Cluster: "c"}
	m.Begun = viewOf([]*api.Problem{{Code: "c", Severity: api.SeverityError, What: what, Remedy: "act"}}, false).alerts
	return m
}

// try returns the failure of a delivery, or "<nil>".
func try(t *testing.T, r *api.AddChannelRequest) string {
	t.Helper()
	r.Name = "ops"
	c, err := channelOf(r)
	if err != nil {
		t.Fatal(err)
	}
	why := fmt.Sprint(send(t.Context(), c, about(markup)))
	if strings.Contains(why, "xyzzy") {
		t.Error("a secret in: ", why)
	}
	return why
}

func contains(t *testing.T, got string, want ...string) {
	t.Helper()
	for _, text := range want {
		if !strings.Contains(got, text) {
			t.Errorf("%q is not in %q", text, got)
		}
	}
}

func authorityOf(s *httptest.Server) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: s.Certificate().Raw})
}

func TestWebhooks(t *testing.T) {
	got := make(chan string, 10)
	s := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch r.URL.Path {
		case "/moved":
			http.Redirect(w, r, "/xyzzy", http.StatusTemporaryRedirect)
		case "/xyzzy":
			body, _ := io.ReadAll(r.Body)
			var fields any
			_ = json.Unmarshal(body, &fields) // not all kinds send JSON
			got <- fmt.Sprint(r.Method, r.Header, fields, string(body))
		default:
			http.Error(w, "xyzzy", http.StatusForbidden)
		}
	}))
	defer s.Close()
	for kind, want := range map[string][]string{
		kindWebhook:   {"POST", "application/json", "begun:[map[code:c", "ended:[]", "severity:error", "test:false"},
		kindSlack:     {"&lt;!channel&gt; &amp; @\u200ball", "mrkdwn:false"},
		kindNtfy:      {"Priority:[high]", "Title:[=?utf-8?b?", "What to do: act"},
		kindHeartbeat: {"GET", "Bearer key"},
	} {
		if why := try(t, &api.AddChannelRequest{Kind: kind, Url: s.URL + "/xyzzy", Secret: "key",
			Authorities: authorityOf(s)}); why != "<nil>" {
			t.Fatal(why)
		}
		contains(t, <-got, want...)
	}
	contains(t, try(t, &api.AddChannelRequest{Url: s.URL + "/moved", Authorities: authorityOf(s)}), "not followed")
	contains(t, try(t, &api.AddChannelRequest{Url: s.URL + "/?xyzzy", Authorities: authorityOf(s)}), "403 Forbidden")
	contains(t, try(t, &api.AddChannelRequest{Url: s.URL + "/xyzzy"}), "--ca")
	if len(got) > 0 {
		t.Error(<-got)
	}
}

// serveMail answers one client, and returns its letter. With AUTH among offers, it wants "ann" and "xyzzy".
func serveMail(conn net.Conn, secure *tls.Config, offers string) (letter string) {
	defer conn.Close()
	c, in := textproto.NewConn(conn), !strings.Contains(offers, "AUTH")
	ask := func(text string) string {
		c.PrintfLine("%s", text)
		line, _ := c.ReadLine()
		return line
	}
	coded := func(text string) string { return base64.StdEncoding.EncodeToString([]byte(text)) }
	for answer := "220 xyzzy"; ; {
		line := ask(answer)
		switch answer = "250 ok"; {
		case line == "" || line == "QUIT":
			return letter
		case line == "STARTTLS":
			c.PrintfLine("220 go on")
			c = textproto.NewConn(tls.Server(conn, secure))
			c.ReadLine()
			fallthrough
		case line == "EHLO [127.0.0.1]":
			answer = "250-hello\r\n250-" + strings.ReplaceAll(offers, ",", "\r\n250-") + "\r\n250 HELP"
		case line == "AUTH PLAIN "+coded("\x00ann\x00xyzzy"),
			line == "AUTH LOGIN" && ask("334 VQ==") == coded("ann") && ask("334 UA==") == coded("xyzzy"):
			answer, in = "235 ok", true
		case !in || strings.Contains(line, "<gone@"):
			answer = "550 xyzzy"
		case strings.Contains(line, "<later@"):
			answer = "450 xyzzy"
		case line == "DATA":
			c.PrintfLine("354 go on")
			text, _ := c.ReadDotBytes()
			letter = string(text)
		}
	}
}

func TestMail(t *testing.T) {
	keys := httptest.NewTLSServer(nil)
	defer keys.Close()
	for _, c := range []struct{ scheme, offers, password, to, want string }{
		{"smtp", "STARTTLS,AUTH PLAIN", "xyzzy", "a@x b@x", "<nil>"},
		{"smtps", "AUTH LOGIN", "xyzzy", "a@x", "<nil>"},
		{plainMail, "SIZE", "", "a@x", "<nil>"},
		{"smtp", "AUTH PLAIN", "xyzzy", "a@x", "no STARTTLS"},
		{"smtp", "STARTTLS,AUTH PLAIN", "wrong", "a@x", "password with code 550"},
		{"smtp", "STARTTLS", "", "gone@x a@x", string(partly)},
		{"smtp", "STARTTLS", "", "gone@x", "--to with code 550"},
		{"smtp", "STARTTLS", "", "a@x later@x", "code 450"},
		{"smtp", "STARTTLS", "", "a@x", "--ca"},
	} {
		l, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		if c.scheme == "smtps" {
			l = tls.NewListener(l, keys.TLS)
		}
		got := make(chan string, 1)
		go func() {
			defer close(got)
			if conn, err := l.Accept(); err == nil {
				got <- serveMail(conn, keys.TLS, c.offers)
			}
		}()
		r := &api.AddChannelRequest{Url: c.scheme + "://" + l.Addr().String(), From: "f@x", To: strings.Fields(c.to)}
		if c.password != "" {
			r.User, r.Secret = "ann", c.password
		}
		if c.want != "--ca" {
			r.Authorities = authorityOf(keys)
		}
		contains(t, try(t, r), c.want)
		l.Close()
		if letter := <-got; c.want == "<nil>" || c.want == string(partly) {
			checkLetter(t, letter, about(markup))
		} else if letter != "" {
			t.Errorf("%v was sent", c)
		}
	}
}

func checkLetter(t *testing.T, text string, want message) {
	t.Helper()
	m, err := mail.ReadMessage(strings.NewReader(text))
	if err != nil || len(m.Header) != 9 {
		t.Fatal(text, err)
	}
	subject, _ := new(mime.WordDecoder).DecodeHeader(m.Header.Get("Subject"))
	body, _ := io.ReadAll(quotedprintable.NewReader(m.Body))
	contains(t, subject, want.title())
	contains(t, string(body), want.Begun[0].What)
}

// No connection is made.
func TestLinkLocalIsRefused(t *testing.T) {
	for addr, refused := range map[string]bool{"169.254.7.7:80": true, "[::ffff:169.254.7.7]:80": true,
		"[fe80::7%eth0]:80": true, "192.0.2.1:80": false} {
		if (checkPeer(addr) != nil) != refused {
			t.Error(addr)
		}
	}
}

func TestBadChannels(t *testing.T) {
	to := []string{"a@x"}
	for want, change := range map[string]*api.AddChannelRequest{
		"looks like a URL": {Name: "https://h/xyzzy"},
		"is not valid":     {Url: "h/xyzzy"},
		"has a user":       {Url: "https://a:xyzzy@h"},
		"impossible port":  {Url: "https://h:99999/xyzzy"},
		"lacks the topic":  {Url: "https://h/", Kind: kindNtfy},
		"--kind":           {Kind: "pigeon"},
		"does not fit":     {Kind: kindMail},
		"recipients":       {Url: "smtp://h"},
		"one address":      {Url: "smtp://h", To: []string{"a@x\r\nBcc: b@x"}},
		"unencrypted":      {Url: "smtp+insecure://h", To: to, User: "a", Secret: "xyzzy"},
		"are for mail":     {To: to},
		"one line":         {Secret: "xyzzy\nX: y"},
		"--delay":          {DelaySeconds: 1 << 62},
		"--every":          {EverySeconds: 5},
		"--ca":             {Authorities: []byte("xyzzy")},
	} {
		r := &api.AddChannelRequest{Name: "ops", Url: "https://h/xyzzy"}
		proto.Merge(r, change)
		_, err := channelOf(r)
		if why := fmt.Sprint(err); !strings.Contains(why, want) || strings.Contains(why, "xyzzy") {
			t.Errorf("%s: %s", want, why)
		}
	}
}

// FuzzChannel only builds messages.
func FuzzChannel(f *testing.F) {
	f.Add("smtp://h:25", "", "<a@x>", markup)
	f.Add("https://h/topic?auth=x", kindNtfy, "", markup)
	f.Fuzz(func(t *testing.T, url, kind, to, what string) {
		c, err := channelOf(&api.AddChannelRequest{Name: "ops", Url: url, Kind: kind, To: strings.Fields(to)})
		if err != nil {
			return
		}
		if _, err := proto.Marshal(present(meta.ChannelState{Channel: c})); err != nil {
			t.Error(err)
		}
		if c.Kind == kindMail {
			m, err := mail.ReadMessage(strings.NewReader(string(letter(c, about(what)))))
			if err != nil || len(m.Header) != 9 {
				t.Error(m, err)
			}
		} else if _, err := httpRequest(t.Context(), c, about(what)); err != nil {
			t.Error(err)
		}
	})
}
