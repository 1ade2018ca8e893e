package iscsi

import (
	"fmt"
	"strconv"
	"strings"

	"firn.io/firn/iscsi/pdu"
)

// sessionParams are the parameters that a login has negotiated (RFC 7143, section 13).
type sessionParams struct {
	headerDigest, dataDigest bool
	// sendSegment is the initiator's MaxRecvDataSegmentLength.
	sendSegment          int
	maxBurst, firstBurst int
	initialR2T           bool
	immediate            bool
	outstanding          int
}

func defaultParams() sessionParams {
	return sessionParams{sendSegment: defaultSegment, maxBurst: 262144, firstBurst: 65536, initialR2T: true,
		immediate:   true,
		outstanding: 1}
}

// Answers to keys (6.2).
const (
	notUnderstood = "NotUnderstood"
	irrelevant    = "Irrelevant"
	rejectValue   = "Reject"
	yes, no       = "Yes", "No"
)

// negotiate handles one operational key and returns the answer, or "" if the key needs none. In a discovery
// session, the keys about data transfer are answered with Irrelevant.
func (p *sessionParams) negotiate(key, value string, discovery bool) (string, error) {
	switch key {
	case "HeaderDigest":
		return pickDigest(value, &p.headerDigest)
	case "DataDigest":
		return pickDigest(value, &p.dataDigest)
	case "MaxRecvDataSegmentLength": // declared, not negotiated; the target needs it to size what it sends
		n, err := number(key, value, 512, 1<<32-1)
		if err != nil {
			return "", err
		}
		p.sendSegment = min(n, ourMaxBurst)
		return strconv.Itoa(ourRecvSegment), nil
	case "MaxConnections", "ErrorRecoveryLevel", "DefaultTime2Wait", "DefaultTime2Retain":
		return sessionKey(key, value), nil
	case "MaxBurstLength", "FirstBurstLength", "MaxOutstandingR2T", "InitialR2T", "ImmediateData", "DataPDUInOrder",
		"DataSequenceInOrder":
		if discovery {
			return irrelevant, nil
		}
		return p.dataKey(key, value), nil
	case "OFMarker", "IFMarker":
		return no, nil
	case "OFMarkInt", "IFMarkInt": // no other answer is allowed (13.25)
		return rejectValue, nil
	case "TaskReporting":
		return choose(value, "RFC3720"), nil
	case "iSCSIProtocolLevel":
		return pickNumber(value, 0, 1, new(int)), nil
	case "InitiatorAlias":
		return "", nil
	}
	return notUnderstood, nil
}

// late answers a key that is sent after the login. A known key gets Reject, because it cannot be renegotiated.
func late(key string) string {
	p := defaultParams()
	if answer, err := p.negotiate(key, "", false); err == nil && answer == notUnderstood {
		return notUnderstood
	}
	return rejectValue
}

// pickNumber clamps the initiator's offer to [low, high], stores the result in picked, and returns it. An offer
// outside the key's range does not end the login (RFC 7143, 6.2.2). Nor is such an offer answered with Reject,
// because open-iscsi would read that answer as 0.
func pickNumber(value string, low, high int, picked *int) string {
	n, err := pdu.ParseNumber(value)
	if err != nil {
		return rejectValue
	}
	*picked = min(max(int(n), low), high)
	return strconv.Itoa(*picked)
}

// sessionKey negotiates the keys of features that this target does not have: several connections per session,
// error recovery, and the delays that go with recovery (DefaultTime2Wait, DefaultTime2Retain).
func sessionKey(key, value string) string {
	low, high := 0, 0
	switch key {
	case "MaxConnections":
		low, high = 1, 1
	case "DefaultTime2Wait":
		low, high = 2, 3600
	}
	return pickNumber(value, low, high, new(int))
}

func (p *sessionParams) dataKey(key, value string) string {
	const leastBurst = 512
	switch key {
	case "MaxBurstLength":
		return pickNumber(value, leastBurst, ourMaxBurst, &p.maxBurst)
	case "FirstBurstLength":
		return pickNumber(value, leastBurst, ourFirstBurst, &p.firstBurst)
	case "MaxOutstandingR2T":
		return pickNumber(value, 1, ourOutstanding, &p.outstanding)
	}
	if value != yes && value != no {
		return rejectValue
	}
	switch key {
	case "InitialR2T": // the result is the OR of both sides, and our value is No
		p.initialR2T = value == yes
	case "ImmediateData": // the result is the AND of both sides, and our value is Yes
		p.immediate = value == yes
	default: // DataPDUInOrder, DataSequenceInOrder: data must always be in order
		return yes
	}
	return value
}

func pickDigest(value string, on *bool) (string, error) {
	v := choose(value, "CRC32C", "None")
	// Use the first supported value in the initiator's order of preference.
	for _, offer := range strings.Split(value, ",") {
		if offer == "None" || offer == "CRC32C" {
			v = offer
			break
		}
	}
	*on = v == "CRC32C"
	return v, nil
}

// choose returns the first value in ours that the initiator's comma-separated list also contains, or Reject.
func choose(list string, ours ...string) string {
	offers := strings.Split(list, ",")
	for _, o := range ours {
		for _, offer := range offers {
			if offer == o {
				return o
			}
		}
	}
	return rejectValue
}

func number(key, value string, low, high int) (int, error) {
	n, err := pdu.ParseNumber(value)
	if err != nil {
		return 0, fmt.Errorf("iscsi: %s: %w", key, err)
	}
	if int64(n) < int64(low) || int64(n) > int64(high) {
		return 0, fmt.Errorf("iscsi: %s=%s is not within %d..%d", key, value, low, high)
	}
	return int(n), nil
}
