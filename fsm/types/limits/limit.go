package limits

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// KeyBytes is the length of a Key.
const KeyBytes = 12

// Key identifies a counter. It is the first 96 bits of the SHA-256 hash of the policy, the scope and the value being
// limited, such as a user id. Truncating the hash keeps rows small, and it is still infeasible to find a value that collides
// with another client's counter.
type Key [KeyBytes]byte

// Algorithm is the algorithm of a limit. The values are stored and must not change.
type Algorithm uint8

// Algorithms.
const (
	TokenBucket   Algorithm = 1
	SlidingWindow Algorithm = 2
	SlidingLog    Algorithm = 3
	FixedWindow   Algorithm = 4
	LeakyBucket   Algorithm = 5
	Concurrency   Algorithm = 6
)

var algorithmNames = [...]string{
	TokenBucket: "token_bucket", SlidingWindow: "sliding_window", SlidingLog: "sliding_log",
	FixedWindow: "fixed_window", LeakyBucket: "leaky_bucket", Concurrency: "concurrency",
}

// Algorithms returns the names of all algorithms.
func Algorithms() []string { return algorithmNames[1:] }

// String returns the name used in all APIs.
func (a Algorithm) String() string {
	if a != 0 && int(a) < len(algorithmNames) {
		return algorithmNames[a]
	}
	return fmt.Sprintf("algorithm(%d)", uint8(a))
}

// ParseAlgorithm returns the algorithm with the given name.
func ParseAlgorithm(name string) (Algorithm, bool) {
	for a, n := range algorithmNames {
		if n == name && n != "" {
			return Algorithm(a), true
		}
	}
	return 0, false
}

// HasBurst reports whether the algorithm has a burst capacity.
func (a Algorithm) HasBurst() bool { return a == TokenBucket || a == LeakyBucket }

// DefaultBurst returns the burst for rules that do not set one, or 0 if the algorithm has no burst capacity.
func (a Algorithm) DefaultBurst(rate uint32) uint32 {
	switch a {
	case TokenBucket:
		return rate
	case LeakyBucket:
		return 1
	}
	return 0
}

// Params are the rules of a limit.
type Params struct {
	Algorithm Algorithm
	// Rate is how many tokens are allowed in each window. For Concurrency it is the number of concurrency slots.
	Rate uint32
	// Window is the length of the window in milliseconds. For Concurrency it is how long a slot can be held.
	Window fsm.Millis
	// Burst is the capacity of a TokenBucket or LeakyBucket. Other algorithms ignore it.
	Burst uint32
	// Calendar, if set, makes a FixedWindow follow calendar periods, such as days or months, instead of a fixed length.
	Calendar Calendar
	// Begin is the start of the window, and Before the length of the previous window. They are only used if Calendar is
	// Zoned.
	Begin  fsm.Time
	Before fsm.Millis
	// belowRulesLevel selects the behaviour of feature levels below fsm.RulesLevel: window algorithms do not carry excess usage (debt)
	// into later windows, and SlidingWindow rounds the weighted count of the previous window up instead of down.
	belowRulesLevel bool
	// belowDebtLevel selects the behaviour of feature levels below DebtLevel.
	belowDebtLevel bool
}

// Upper bounds for Params. MaxWindow is in milliseconds.
const (
	MaxRate       = 1_000_000_000
	MaxWindow     = 366 * 24 * 3600 * 1000
	MaxListLength = 10_000    // maximum Rate of SlidingLog and Concurrency, and maximum number of holds of a counter
	maxBegin      = 1 << 50   // later than any timestamp
	maxTokenTime  = 1<<62 - 1 // tokens times milliseconds; the sum of two values must not overflow
)

// Validate returns a user-facing error if the rules are invalid. Call it before proposing a command: a command with
// invalid rules fails to decode.
func (p *Params) Validate() error {
	largest := max(p.Rate, p.Burst)
	switch {
	case p.Algorithm == 0 || int(p.Algorithm) >= len(algorithmNames):
		return fmt.Errorf("unknown algorithm")
	case p.Rate < 1 || p.Rate > MaxRate:
		return fmt.Errorf("rate_limit must be 1 to %d", MaxRate)
	case p.Window < 1 || p.Window > MaxWindow:
		return fmt.Errorf("time_window must be 0.001 to %d seconds", MaxWindow/1000)
	case (p.Algorithm == SlidingLog || p.Algorithm == Concurrency) && p.Rate > MaxListLength:
		return fmt.Errorf("rate_limit of %s must be at most %d: it keeps a list; use another algorithm", p.Algorithm, MaxListLength)
	case p.Algorithm.HasBurst() && (p.Burst < 1 || p.Burst > MaxRate):
		return fmt.Errorf("burst_capacity must be 1 to %d", MaxRate)
	case p.Calendar != 0 && p.Algorithm != FixedWindow:
		return fmt.Errorf("calendar windows need fixed_window")
	case p.Calendar > Zoned:
		return fmt.Errorf("unknown calendar window")
	case p.Calendar == Zoned && (p.Begin < 0 || p.Begin > maxBegin || p.Before < 1 || p.Before > MaxWindow):
		return fmt.Errorf("invalid calendar window")
	case p.Algorithm.HasBurst() && uint64(largest) > maxTokenTime/uint64(p.Window): // only buckets multiply tokens by the window
		return fmt.Errorf("rate_limit or burst_capacity times time_window is too large: use a shorter window")
	}

	return nil
}

// Limit is a counter's key together with the rules to apply to it.
type Limit struct {
	Key Key
	// Home is the counter's hash slot. It must be set for all limits of a command or for none.
	Home Home
	// Owner is set if OpResetOwner must be able to find the counter. Setting it requires a Home and fsm.RulesLevel.
	Owner Owner
	// Policy is the number of the policy that the rules come from. It is echoed in the result.
	Policy uint32
	// Shadow makes the limit a dry run: it counts tokens and reports denials in its result, but never denies a request.
	Shadow bool
	// CountDenied also counts the tokens of requests that this limit denies. The counter can then exceed the limit, so
	// that even a request of weight 0 is denied.
	CountDenied bool
	Params
}

// MaxLimits is the maximum number of limits in a command.
const MaxLimits = 16

// The flags byte of an encoded Limit, and the minimum size of the encoding.
const (
	limitAlgorithm     = 0x07
	limitShadow        = 0x08
	limitCalendar      = 0x70
	limitCalendarShift = 4
	limitCountDenied   = 0x80
	limitMinBytes      = KeyBytes + 5
)

func (l *Limit) append(dst []byte) []byte {
	dst = append(dst, l.Key[:]...)
	flags := byte(l.Algorithm) | byte(l.Calendar)<<limitCalendarShift
	flags |= wire.Bit(l.Shadow, limitShadow) | wire.Bit(l.CountDenied, limitCountDenied)

	dst = append(dst, flags)
	return l.appendNumbers(binary.AppendUvarint(dst, uint64(l.Policy)))
}

// appendNumbers appends every parameter except the algorithm and the calendar.
func (p *Params) appendNumbers(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(p.Rate))
	dst = binary.AppendUvarint(dst, uint64(p.Window))
	dst = binary.AppendUvarint(dst, uint64(p.Burst))
	if p.Calendar == Zoned {
		dst = binary.AppendUvarint(dst, uint64(p.Begin))
		dst = binary.AppendUvarint(dst, uint64(p.Before))
	}
	return dst
}

// decodeNumbers decodes what appendNumbers encoded. The algorithm and the calendar must be set.
func (p *Params) decodeNumbers(d *wire.Decoder) {
	p.Rate = d.Uint32()
	p.Window = fsm.Millis(min(d.Uvarint(), MaxWindow+1)) // Validate rejects larger windows
	p.Burst = d.Uint32()
	if p.Calendar == Zoned {
		p.Begin = fsm.Time(min(d.Uvarint(), maxBegin+1))
		p.Before = fsm.Millis(min(d.Uvarint(), MaxWindow+1))
	}
	if p.Validate() != nil {
		d.Fail()
	}
}

func decodeLimit(d *wire.Decoder) Limit {
	var l Limit
	copy(l.Key[:], d.Bytes(KeyBytes))
	flags := d.Byte()
	l.Algorithm = Algorithm(flags & limitAlgorithm)
	l.Calendar = Calendar(flags & limitCalendar >> limitCalendarShift)
	l.Shadow = flags&limitShadow != 0
	l.CountDenied = flags&limitCountDenied != 0
	l.Policy = d.Uint32()
	l.decodeNumbers(d)
	return l
}

// appendLimits appends a count and the limits. The count is never 0, so zero bytes before it can flag optional fields. One
// zero byte means that every limit is followed by its Home, and two mean that it is followed by its Home and its Owner.
func appendLimits(dst []byte, limits []Limit) []byte {
	hasHomes := len(limits) > 0 && limits[0].Home.Known
	hasOwners := false
	for i := range limits {
		hasOwners = hasOwners || (hasHomes && limits[i].Owner != 0)
	}

	if hasHomes {
		dst = append(dst, 0)
	}
	if hasOwners {
		dst = append(dst, 0)
	}

	dst = binary.AppendUvarint(dst, uint64(len(limits)))
	for i := range limits {
		dst = limits[i].append(dst)
		if hasHomes {
			dst = binary.BigEndian.AppendUint16(dst, limits[i].Home.Slot)
		}
		if hasOwners {
			dst = binary.LittleEndian.AppendUint64(dst, uint64(limits[i].Owner))
		}
	}

	return dst
}

// decodeLimits decodes what appendLimits encoded. It uses buf if the limits fit, and allocates otherwise.
func decodeLimits(d *wire.Decoder, buf []Limit) []Limit {
	n := d.Count(limitMinBytes)
	hasHomes := n == 0
	if hasHomes {
		n = d.Count(limitMinBytes)
	}

	hasOwners := n == 0
	if hasOwners {
		n = d.Count(limitMinBytes)
	}

	if n == 0 || n > MaxLimits {
		d.Fail()
		return nil
	}

	limits := buf[:min(n, len(buf))]
	if n > len(buf) {
		limits = make([]Limit, n)
	}

	for i := range limits {
		limits[i] = decodeLimit(d)
		if hasHomes {
			limits[i].Home = decodeHome(d)
		}
		if hasOwners {
			limits[i].Owner = Owner(d.Uint64())
		}
	}
	return limits
}
