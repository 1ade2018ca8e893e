package meta

import (
	"bytes"
	"context"
	"strings"
	"time"

	"firn.io/firn/internal/block"
)

const (
	notifyPrefix   = Root + "notify/"
	channelsPrefix = notifyPrefix + "channel/" // <name>: Channel
	outboxesPrefix = notifyPrefix + "outbox/"  // <name>: Outbox
	senderKey      = notifyPrefix + "sender"   // a gateway's id, on that gateway's lease

	// MaxChannels bounds the channels of a cluster.
	MaxChannels = 16
)

// Channel is where notifications go. It never changes.
type Channel struct {
	V int `json:"v"`
	// ID tells it from an earlier channel of the same name.
	ID          string         `json:"id"`
	Name        string         `json:"name"`
	Kind        string         `json:"kind"`
	From        string         `json:"from,omitempty"`
	To          []string       `json:"to,omitempty"`
	ErrorsOnly  bool           `json:"errors_only,omitempty"`
	Delay       time.Duration  `json:"delay,omitempty"`
	Every       time.Duration  `json:"every,omitempty"`
	Authorities string         `json:"authorities,omitempty"`
	Secrets     ChannelSecrets `json:"secrets"`
}

// ChannelSecrets let their holder write to a channel.
type ChannelSecrets struct {
	URL    string `json:"url"`
	User   string `json:"user,omitempty"`
	Secret string `json:"secret,omitempty"`
}

// String keeps the secrets out of messages.
func (ChannelSecrets) String() string { return "(secret)" }

// Alert is a problem of health. Its Key stays the same while its text changes.
type Alert struct {
	Key      string `json:"key"`
	Code     string `json:"code"`
	Severity string `json:"severity"`
	What     string `json:"what"`
	Remedy   string `json:"remedy,omitempty"`
}

// Notification is one message. Its Time is only shown.
type Notification struct {
	ID      string    `json:"id"`
	Time    time.Time `json:"time"`
	Gateway string    `json:"gateway"`
	Begun   []Alert   `json:"begun"`
	Ended   []Alert   `json:"ended"`
}

// Outbox is what a channel has been told, and is still to be told.
type Outbox struct {
	V int `json:"v"`
	// Open are the problems that have begun and not ended, once Waiting is delivered.
	Open    []Alert        `json:"open,omitempty"`
	Waiting []Notification `json:"waiting,omitempty"`
	Failure string         `json:"failure,omitempty"`
	// LastSent is in seconds since 1970.
	LastSent int64 `json:"last_sent,omitempty"`
}

// ChannelState is a channel and its outbox as they were read.
type ChannelState struct {
	Channel
	Outbox          Outbox
	channel, outbox KV
}

// CheckChannelName returns an error of kind Invalid unless a channel can have that name.
func CheckChannelName(name string) error {
	if strings.ContainsAny(name, ":/") { // not quoted, since a URL may be a secret
		return block.Errorf(block.Invalid, "channel name: that looks like a URL; give a name such as ops before it")
	}
	return checkName("channel name", name, MaxVolumeName)
}

// ListChannels returns the channels sorted by name, and the gateway that sends to them, if there is one.
func ListChannels(ctx context.Context, s Store) (all []ChannelState, sender string, err error) {
	kvs, _, err := s.List(ctx, notifyPrefix)
	byKey := map[string]KV{}
	for _, kv := range kvs {
		byKey[kv.Key] = kv
	}
	for _, kv := range kvs {
		name, ok := strings.CutPrefix(kv.Key, channelsPrefix)
		if !ok {
			continue
		}
		c := ChannelState{channel: kv, outbox: KV{Key: outboxesPrefix + name}}
		err := decode(kv, &c.Channel, &c.V)
		if box, ok := byKey[c.outbox.Key]; ok && err == nil {
			c.outbox, err = box, decode(box, &c.Outbox, &c.Outbox.V)
		}
		if err != nil {
			return nil, "", err
		}
		all = append(all, c)
	}
	return all, string(byKey[senderKey].Value), err
}

// GetChannel returns a channel. It fails with NotFound if there is none of that name.
func GetChannel(ctx context.Context, s Store, name string) (ChannelState, error) {
	if err := CheckChannelName(name); err != nil {
		return ChannelState{}, err
	}
	all, _, err := ListChannels(ctx, s)
	for _, c := range all {
		if c.Name == name {
			return c, nil
		}
	}
	if err == nil {
		err = block.Errorf(block.NotFound, "there is no channel %q: `firn notify ls` lists them", name)
	}
	return ChannelState{}, err
}

// AddChannel adds a channel if test passes. It does nothing if the channel exists with the same settings.
func AddChannel(ctx context.Context, s Store, c Channel, test func() error) error {
	c.V = Format
	return attempt(ctx, "add the channel", func() (bool, error) {
		all, _, err := ListChannels(ctx, s)
		if err != nil {
			return false, err
		}
		for _, o := range all {
			if o.ID = c.ID; bytes.Equal(encode(o.Channel), encode(c)) {
				return true, nil
			} else if o.Name == c.Name {
				return false, block.Errorf(block.Exists,
					"channel name %q is taken: choose another, or remove that channel with `firn notify rm`", c.Name)
			}
		}
		if len(all) >= MaxChannels {
			return false, block.Errorf(block.Invalid,
				"there are %d channels, which is the limit: remove one with `firn notify rm`", len(all))
		}
		if err := test(); err != nil {
			return false, err
		}
		key := channelsPrefix + c.Name
		r, err := s.Txn(ctx, Txn{If: []Cond{Absent(key)}, Then: []Op{Put(key, encode(c), 0)}})
		return r.Succeeded, err
	})
}

// RemoveChannel removes a channel and its outbox.
func RemoveChannel(ctx context.Context, s Store, name string) (c ChannelState, err error) {
	err = attempt(ctx, "remove the channel", func() (_ bool, err error) {
		if c, err = GetChannel(ctx, s, name); err != nil {
			return false, err
		}
		r, err := s.Txn(ctx, Txn{If: []Cond{Unchanged(c.channel)},
			Then: []Op{Delete(c.channel.Key), Delete(c.outbox.Key)}})
		return r.Succeeded, err
	})
	return c, err
}

// SaveOutbox replaces the outbox, in c too. It fails with Busy if c is outdated.
func SaveOutbox(ctx context.Context, s Store, c *ChannelState, box Outbox) error {
	box.V, c.Outbox.V = Format, Format
	if bytes.Equal(encode(box), encode(c.Outbox)) {
		return nil
	}
	r, err := s.Txn(ctx, Txn{If: []Cond{sameValue(c.channel), Unchanged(c.outbox)},
		Then: []Op{Put(c.outbox.Key, encode(box), 0), Read(c.outbox.Key)}})
	if err != nil {
		return err
	}
	if !r.Succeeded {
		return block.Errorf(block.Busy, "channel %q has changed meanwhile", c.Name)
	}
	c.Outbox, c.outbox = box, r.Read[0]
	return nil
}

// ClaimSender makes a gateway the sender while its lease lasts, unless there is one. It returns the sender.
func ClaimSender(ctx context.Context, s Store, gateway string) (string, error) {
	self, err := s.Get(ctx, GatewayKey(gateway))
	if err != nil {
		return "", err
	}
	if !self.Exists() {
		return "", block.Errorf(block.Unavailable, "gateway %q has no lease from etcd", gateway)
	}
	r, err := leased(ctx, s, Txn{If: []Cond{Absent(senderKey)},
		Then: []Op{Put(senderKey, []byte(gateway), self.Lease), Read(senderKey)}, Else: []Op{Read(senderKey)}})
	if err != nil {
		return "", err
	}
	return string(r.Read[0].Value), nil
}

// ResignSender lets another gateway become the sender.
func ResignSender(ctx context.Context, s Store, gateway string) error {
	_, err := s.Txn(ctx, Txn{If: []Cond{ValueIs(senderKey, []byte(gateway))}, Then: []Op{Delete(senderKey)}})
	return err
}
