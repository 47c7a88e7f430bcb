package fsm

// Fence identifies one attempt of a request that has an idempotency key. It is a fencing token: once a group has executed
// the frame that Raise returns, it rejects the frames of all earlier attempts, however long they were delayed.
//
// A group stores the highest token as the acknowledgement in the window of the client Request, so fences expire, survive
// splits and count against fair shares like all other records of one-shot clients.
type Fence struct {
	// Request is a one-shot client id that is the same for all attempts, and is used for nothing else.
	Request [16]byte
	// Token is at least 1, and is higher for each later attempt.
	Token uint64
}

// Raise returns the frame that fences off all attempts with a lower token. The caller must set its deadline. The outcome is
// Stale if the group already has a higher token.
func (f Fence) Raise() *Frame {
	return &Frame{Client: f.Request, Seq: f.Token, AckUpTo: f.Token - 1, Calls: []Call{Noop()}}
}

// fencedMessage is the message of a frame that is rejected with Fenced.
const fencedMessage = "another attempt with the same idempotency key has taken over; send the request again to get its response"

// isFenced reports whether a later attempt has taken over from the one that sent f. Like loadClient, it may evict other clients.
func (m *Machine) isFenced(f *Frame) (bool, error) {
	if f.Fence.Token == 0 {
		return false, nil
	}

	c, err := m.loadClient(f.Fence.Request)
	if err != nil {
		return false, err
	}
	return f.Fence.Token <= c.acked(), nil
}

// opEcho is the number of the built-in command that Echo returns.
const opEcho = 8

// Echo returns a command that changes nothing and has value as its result. A client's window keeps the first result for each
// sequence number, so Echo turns a slot of the window into a write-once register. It requires IdempotencyLevel.
func Echo(value []byte) Call { return Call{Op: opEcho, Body: value} }

// IsEcho reports whether Echo returned c.
func (c Call) IsEcho() bool { return c.Type == 0 && c.Op == opEcho }

// rawBytes is a request or response that is its own encoding.
type rawBytes []byte

func (b rawBytes) Append(dst []byte) []byte { return append(dst, b...) }

func (b *rawBytes) Decode(encoded []byte) error {
	*b = encoded
	return nil
}

func echo(_ *Tx, value *rawBytes) (rawBytes, error) { return *value, nil }
