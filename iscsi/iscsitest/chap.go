package iscsitest

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"

	"firn.io/firn/iscsi/pdu"
)

// Login says how an initiator logs in.
type Login struct {
	Initiator string
	// Target is empty for discovery.
	Target string
	// User and Secret are the account to use, if any.
	User, Secret string
	// Mutual, if set, is the secret for mutual CHAP: the target must prove that it knows it.
	Mutual string
	// Reflect sends the target's own challenge back, to make the target compute the answer.
	Reflect bool
	// ISID distinguishes the sessions of one initiator.
	ISID byte
}

// RefusedError means that the target refused a login.
type RefusedError struct{ Status uint16 }

func (e *RefusedError) Error() string { return fmt.Sprintf("iscsitest: login status %04x", e.Status) }

// ErrImpostor means that the target did not prove that it knows its secret.
var ErrImpostor = errors.New("iscsitest: the target does not know its secret")

// Enter logs in, including the security stage.
func Enter(ctx context.Context, addr string, l Login) (*Client, error) {
	var d net.Dialer
	nc, err := d.DialContext(ctx, "tcp", addr)
	if err != nil {
		return nil, err
	}
	c := newClient(nc)
	if err := c.enter(l); err != nil {
		nc.Close()
		return nil, err
	}
	c.start()
	return c, nil
}

// Stages of a login.
const (
	security    = 0
	operational = 1
	full        = 3
)

func (c *Client) enter(l Login) error {
	text := pdu.AppendText(nil, "InitiatorName", l.Initiator)
	if l.Target == "" {
		text = pdu.AppendText(text, "SessionType", "Discovery")
	} else {
		text = pdu.AppendText(text, "TargetName", l.Target)
	}
	method := "None"
	if l.User != "" {
		method = "CHAP"
	}
	text = pdu.AppendText(text, "AuthMethod", method)
	if l.User == "" {
		if _, err := c.round(l, security, operational, text); err != nil {
			return err
		}
	} else if err := c.prove(l, text); err != nil {
		return err
	}
	_, err := c.round(l, operational, full, pdu.AppendText(nil, "MaxRecvDataSegmentLength", "262144"))
	return err
}

// prove authenticates by CHAP (RFC 7143, 12.1.3) with SHA-256.
func (c *Client) prove(l Login, first []byte) error {
	if _, err := c.round(l, security, security, first); err != nil {
		return err
	}
	keys, err := c.round(l, security, security, pdu.AppendText(nil, "CHAP_A", "7"))
	if err != nil {
		return err
	}
	id, err := strconv.Atoi(keys["CHAP_I"])
	if err != nil {
		return err
	}
	challenge, err := pdu.ParseBinary(keys["CHAP_C"], 1024)
	if err != nil {
		return err
	}
	text := pdu.AppendText(nil, "CHAP_N", l.User)
	text = pdu.AppendText(text, "CHAP_R", pdu.FormatBinary(response(byte(id), l.Secret, challenge)))
	own := []byte("a challenge of this initiator")
	if l.Reflect {
		own = challenge
	}
	const ownID = 77
	if l.Mutual != "" || l.Reflect {
		text = pdu.AppendText(text, "CHAP_I", strconv.Itoa(ownID))
		text = pdu.AppendText(text, "CHAP_C", pdu.FormatBinary(own))
	}
	if keys, err = c.round(l, security, operational, text); err != nil || l.Mutual == "" {
		return err
	}
	got, err := pdu.ParseBinary(keys["CHAP_R"], 1024)
	if err != nil || subtle.ConstantTimeCompare(got, response(ownID, l.Mutual, own)) != 1 {
		return ErrImpostor
	}
	return nil
}

func response(id byte, secret string, challenge []byte) []byte {
	sum := sha256.Sum256(append(append([]byte{id}, secret...), challenge...))
	return sum[:]
}

// round sends one login request and returns the keys of the answer. next is the stage to move to. If next
// equals stage, the request asks for no transition.
func (c *Client) round(l Login, stage, next byte, text []byte) (map[string]string, error) {
	var h pdu.Header
	h.SetOpcode(pdu.Login)
	h[0] |= 0x40
	h[1] = stage << 2
	if next != stage {
		h[1] |= pdu.Transit | next
	}
	copy(h[8:], []byte{0x80, 1, 2, 3, 0, l.ISID})
	h.SetWord(pdu.AtITT, 1)
	h.SetWord(pdu.AtCmdSN, c.cmdSN)
	h.SetWord(pdu.AtExpStatSN, c.expStat)
	c.send(&h, text)
	_, err := c.nc.Write(c.queue) // the writing goroutine has not started yet
	if c.queue = nil; err != nil {
		return nil, err
	}
	if _, err := io.ReadFull(c.in, h[:]); err != nil {
		return nil, err
	}
	answer := make([]byte, pdu.Padded(h.DataLen()))
	if _, err := io.ReadFull(c.in, answer); err != nil {
		return nil, err
	}
	if status := binary.BigEndian.Uint16(h[36:]); h.Opcode() != pdu.LoginRsp || status != 0 {
		return nil, &RefusedError{status}
	}
	if next != stage && !h.Has(pdu.Transit) {
		return nil, fmt.Errorf("iscsitest: the target stays in stage %d", stage)
	}
	c.maxCmdSN, c.expStat = h.Word(pdu.AtMaxCmdSN), h.Word(pdu.AtStatSN)+1
	pairs, err := pdu.ParseText(answer[:h.DataLen()])
	if err != nil {
		return nil, err
	}
	keys := map[string]string{}
	for _, p := range pairs {
		keys[p.Key] = p.Value
	}
	return keys, nil
}

// Over returns a channel that is closed when the session has ended.
func (c *Client) Over() <-chan struct{} { return c.over }

// ReportLUNs returns the LUNs of the target.
func (c *Client) ReportLUNs(ctx context.Context) ([]uint16, error) {
	in := make([]byte, 4096)
	cdb := make([]byte, 12)
	cdb[0] = 0xa0
	binary.BigEndian.PutUint32(cdb[6:], uint32(len(in)))
	r, err := c.Do(ctx, cdb, nil, in)
	if err != nil {
		return nil, err
	}
	if r.Status != 0 {
		return nil, fmt.Errorf("iscsitest: REPORT LUNS: status %#x, sense % x", r.Status, r.Sense)
	}
	var out []uint16
	for list := in[8:min(r.Moved, 8+int(binary.BigEndian.Uint32(in)))]; len(list) >= 8; list = list[8:] {
		out = append(out, binary.BigEndian.Uint16(list)&0x3fff)
	}
	return out, nil
}

// Ready sends TEST UNIT READY to a LUN, whose number is at most 255. It returns the sense code, or 0 if the
// unit is ready.
func (c *Client) Ready(ctx context.Context, lun byte) (code uint16, err error) {
	r, err := c.DoAt(ctx, lun, make([]byte, 6), nil, nil)
	if err != nil || r.Status == 0 {
		return 0, err
	}
	if r.Status != 2 || len(r.Sense) < 14 {
		return 0, fmt.Errorf("iscsitest: status %#x, sense % x", r.Status, r.Sense)
	}
	return binary.BigEndian.Uint16(r.Sense[12:]), nil
}
