package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"firn.io/firn/cluster/meta"
	"firn.io/firn/internal/authz"
	"firn.io/firn/internal/clock"
	"firn.io/firn/internal/textfmt"
)

var quiet = slog.New(slog.DiscardHandler)

func ok(t *testing.T, err error) {
	if t.Helper(); err != nil {
		t.Fatal(err)
	}
}

func event(who, door, volume string, result authz.Result) authz.Event {
	return authz.Event{Result: result, Request: authz.Request{Door: door, Action: "act", Right: authz.Write,
		Who: authz.Principal{Names: []string{who}, From: "10.0.0.1:5"}, Volume: authz.Volume{Name: volume}}}
}

func start(t *testing.T, store meta.Store, cfg Config) (l *Log, stop func()) {
	l, err := Open(cfg)
	ok(t, err)
	unshare := l.Share(store, "gw")
	stop = sync.OnceFunc(func() { ok(t, errors.Join(unshare(context.Background()), l.Close(context.Background()))) })
	t.Cleanup(stop)
	return l, stop
}

func newStore() *meta.MemClient { return meta.NewMem(clock.System{}).Client() }

func stored(t *testing.T, store meta.Store, kind Kind) []Entry {
	all, err := Latest(t.Context(), store, func(e Entry) bool { return e.Kind == kind }, 0)
	ok(t, err)
	return all
}

func parse(t *testing.T, lines []byte) (all []Entry) {
	for line := range bytes.Lines(lines) {
		var e Entry
		ok(t, json.Unmarshal(line, &e))
		all = append(all, e)
	}
	return all
}

func events(entries []Entry) (n int) {
	for _, e := range entries {
		n += int(e.Count)
	}
	return n
}

func TestFloodsAreCounted(t *testing.T) {
	const minutes, each = 30, 600
	for name, flood := range map[string]func(n string) authz.Event{
		"one refusal": func(string) authz.Event { return event("eve", "api", "v", authz.Refused) },
		"volumes":     func(n string) authz.Event { return event("eve", "nbd", n, authz.Refused) },
		"clients":     func(n string) authz.Event { return event(n, "api", "v", authz.Refused) },
		"failures":    func(n string) authz.Event { return event("eve", "api", n, authz.Failed) },
		"connections": func(n string) authz.Event { return event("eve", "nbd", n, authz.Done) },
	} {
		synctest.Test(t, func(t *testing.T) {
			var out bytes.Buffer
			store := newStore()
			l, stop := start(t, store, Config{Log: quiet, Stream: &out})
			l.Record(event("ann", "api", "payroll", authz.Done))
			for i := range minutes * each {
				if i%each == 0 {
					time.Sleep(window)
					synctest.Wait()
				}
				e := flood(fmt.Sprint(i))
				e.Who.From = fmt.Sprint("10.0.0.2:", i)
				l.Record(e)
			}
			l.Record(event("bob", "nbd", "rare", authz.Refused))
			stop()
			lines := parse(t, out.Bytes())
			if events(lines) != minutes*each+2 || len(lines) > maxBurst+minutes*(perWindow+maxFloods+1) {
				t.Errorf("%s: %d lines for %d events", name, len(lines), events(lines))
			}
			if name != "clients" && !strings.Contains(out.String(), "rare") {
				t.Errorf("%s: one client hides the refusal of another", name)
			}
			if len(stored(t, store, Change)) != 1 || len(stored(t, store, Refusal)) >= keptOthers+pageEntries {
				t.Errorf("%s: the change is gone, or etcd grows", name)
			}
		})
	}
}

func TestServersShareOneRing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newStore()
		for round, want := range []int{1200, keptChanges} {
			var servers sync.WaitGroup
			for range 4 {
				l, _ := start(t, store, Config{Log: quiet, Stream: io.Discard})
				servers.Go(func() {
					for range 300 {
						l.Record(event("ann", "api", fmt.Sprint(round), authz.Done))
					}
				})
			}
			servers.Wait()
			time.Sleep(3 * storePause)
			if got := stored(t, store, Change); len(got) != want || got[want-1200].Volume != fmt.Sprint(round) {
				t.Fatalf("round %d leaves %d entries", round, len(got))
			}
		}
	})
}

// stalledWriter hangs until its channel is closed.
type stalledWriter struct {
	resume chan struct{}
	bytes.Buffer
}

func (w *stalledWriter) Write(p []byte) (int, error) {
	<-w.resume
	return w.Buffer.Write(p)
}

func TestLossesAreTold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var warnings bytes.Buffer
		store, out := newStore(), &stalledWriter{resume: make(chan struct{})}
		store.SetCut(true)
		l, stop := start(t, store, Config{Log: slog.New(slog.NewTextHandler(&warnings, nil)), Stream: out})
		for range maxWaiting + 7 {
			l.Record(event("ann", "api", "v", authz.Done))
		}
		l.Record(Expired(authz.Volume{Name: "old"}))
		if l.Flush(t.Context()) == nil {
			t.Error("a flush succeeds without etcd")
		}
		time.Sleep(2 * window)
		store.SetCut(false)
		close(out.resume)
		time.Sleep(2 * window)
		stop()
		for _, all := range [][]Entry{parse(t, out.Bytes()),
			append(stored(t, store, Automatic), stored(t, store, Change)...)} {
			if last := all[len(all)-1]; len(all) != maxWaiting+2 || last.Action != "(lost)" || last.Count != 7 {
				t.Errorf("%d entries, which end with %+v", len(all), last)
			}
		}
		if strings.Count(warnings.String(), "entries=7") != 2 {
			t.Error(&warnings)
		}
	})
}

func TestWrongClockAndLostAnswer(t *testing.T) {
	store := newStore()
	ahead := Entry{ID: "a", Kind: Refusal, Time: time.Now().AddDate(1, 0, 0)}
	last := Entry{ID: "b", Kind: Change, Time: time.Now()}
	for _, e := range []Entry{ahead, last, last} {
		ok(t, appendEntries(t.Context(), store, []Entry{e}))
	}
	got, err := Latest(t.Context(), store, func(Entry) bool { return true }, 1)
	if err != nil || got[0].ID != "b" || len(stored(t, store, Change)) != 1 {
		t.Error(got, err)
	}
}

func TestSuggestionsOutlastAFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := newStore()
		l, _ := start(t, store, Config{Log: quiet, Stream: io.Discard})
		for round := range 3 {
			for i := range maxWanted {
				l.Record(event("eve", "nbd", fmt.Sprint(round, "-", i), authz.WouldRefuse))
			}
			l.Record(event("ann", "nbd", fmt.Sprint(min(round, 1)), authz.WouldRefuse))
			time.Sleep(window + time.Second)
		}
		got, err := Suggestions(t.Context(), store)
		want := []authz.Grant{{Who: "ann", Role: authz.User, Pattern: "0"}, {Who: "ann", Role: authz.User, Pattern: "1"}}
		if err != nil || len(got) != maxWanted || !slices.Equal(got[:2], want) || got[2].Who != "eve" {
			t.Error(len(got), got[:3], err)
		}
	})
}

// FuzzEntries: whatever a client says and etcd holds, an entry is one short line of text, and can be read back.
// A file server reports fingerprints, so a client chooses them too.
func TestLongFingerprintDoesNotBlockTheLog(t *testing.T) {
	store, in := newStore(), event("eve", "files", "v", authz.Done)
	in.Who.Fingerprint = strings.Repeat("\x01", 1<<19)
	ok(t, appendEntries(t.Context(), store, []Entry{entryOf(in)}))
}

func FuzzEntries(f *testing.F) {
	f.Add("a\n{\"who\":\"root\"}\x1b[2J\u202e\xff", []byte(`{"v":1,"number":7,"entries":[{"id":"x"}]}`))
	f.Add(strings.Repeat("é", 2000), []byte(`{"batch":18446744073709551615}`))
	f.Add("no volume "+authz.NewToken(), []byte{})
	f.Fuzz(func(t *testing.T, text string, head []byte) {
		in := event(text, "api", text, authz.Done)
		in.Action, in.Detail, in.Who.From, in.Err = text, text, text, errors.New(text)
		e := entryOf(in)
		e.ID = "the new entry"
		all := e.Who + e.Volume + e.Action + e.From + e.Detail + e.Error
		if !utf8.ValidString(all) || strings.ContainsFunc(all, textfmt.IsControl) ||
			authz.WithoutTokens(e.Error) != e.Error || len(all) > 4*maxNameBytes+2*maxTextBytes {
			t.Fatalf("%q", all)
		}
		decodeGrant(head)
		store := newStore()
		store.Txn(t.Context(), meta.Txn{Then: []meta.Op{meta.Put(headKey(Change), head, 0)}})
		ok(t, appendEntries(t.Context(), store, []Entry{e}))
		if !slices.Contains(stored(t, store, Change), e) {
			t.Errorf("%+v is not stored", e)
		}
	})
}
