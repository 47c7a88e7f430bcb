package sessions

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// EventKind is what happened to a session. The values are part of the protocol between nodes and must not change.
type EventKind uint8

// Kinds of events.
const (
	EventCreated EventKind = 1
	EventEnded   EventKind = 2 // Event.Reason says why
	EventChanged EventKind = 3 // cached data about the session is out of date
	EventMarked  EventKind = 4 // Signal holds the risk signal
)

// Event notifies a shard's watchers of a change to a session. Events are delivered in log order.
type Event struct {
	Kind    EventKind
	Session Key
	Reason  Reason
	Signal  RiskSignal
	Profile string // encrypted; only set by DecodeEvent
}

const (
	eventBytes = 3 + KeyBytes
	// eventHasProfile is set in the byte that holds Event.Signal if a profile follows.
	eventHasProfile = 0x80
)

// emit emits e together with the session's encrypted profile.
func (r *row) emit(tx *fsm.Tx, e Event) {
	b := make([]byte, 0, eventBytes+binary.MaxVarintLen16+len(r.profile))
	tx.Emit(e.appendWith(b, r.profile))
}

// appendWith appends the encoding of e with the given encrypted profile, which may be empty.
func (e Event) appendWith(dst, profile []byte) []byte {
	dst = e.Session.Append(append(dst, byte(e.Kind)))
	if len(profile) == 0 {
		return append(dst, byte(e.Reason), byte(e.Signal))
	}
	return appendCiphertext(append(dst, byte(e.Reason), byte(e.Signal)|eventHasProfile), profile)
}

// Changed returns an EventChanged without a profile.
func Changed(k Key) fsm.Event {
	return fsm.Event{Type: TypeID, Body: Event{Kind: EventChanged, Session: k}.appendWith(nil, nil)}
}

// IsEnd reports whether e, which may belong to any data type, is an EventEnded.
func IsEnd(e fsm.Event) bool { return e.Type == TypeID && e.Body[0] == byte(EventEnded) }

// DecodeEvent decodes the body of an event of this data type.
func DecodeEvent(b []byte) (e Event, err error) {
	d := wire.NewDecoder(b)
	e.Kind, e.Session = EventKind(d.Byte()), decodeKey(&d)

	e.Reason, e.Signal = Reason(d.Byte()), RiskSignal(d.Byte())
	if e.Signal&eventHasProfile != 0 {
		e.Signal &^= eventHasProfile
		if e.Profile = string(decodeCiphertext(&d, MaxProfile)); e.Profile == "" {
			d.Fail()
		}
	}
	return e, d.Finish("session event")
}

// RiskSignal is an indication that a session's token may have been stolen. The values are stored and must not change.
type RiskSignal uint8

// Risk signals.
const (
	NetworkChanged RiskSignal = 1
	DeviceChanged  RiskSignal = 2
	Burst          RiskSignal = 3 // validated more often than the policy expects
	TwoNetworks    RiskSignal = 4 // used alternately from two networks, faster than anyone can travel
)

func appendMillis(dst []byte, m fsm.Millis) []byte { return binary.AppendUvarint(dst, uint64(m)) }

// decodeMillis decodes a time span of at most MaxLife.
func decodeMillis(d *wire.Decoder) fsm.Millis { return d.InRange(0, MaxLife) }
