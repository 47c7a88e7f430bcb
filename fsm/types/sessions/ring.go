package sessions

import (
	"crypto/subtle"
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// token is a token that a session has issued.
type token struct {
	Hash
	// line identifies a token lineage: the successive tokens of one holder, such as a browser tab. A refresh continues the line.
	// If two requests use the same refresh token concurrently, the second starts a new line.
	line uint32
	// expiry is when the token expires. If it is 0, the session's row.until or row.refreshUntil applies.
	expiry fsm.Time
}

// ring holds the access tokens, or the refresh tokens, that a session accepts. current is ordered oldest first. Tokens in
// exchanged stay valid until their grace period ends.
type ring struct{ current, exchanged []token }

const (
	// maxLines is the maximum number of token lines per session, and maxExchanged is the maximum number of exchanged tokens in their
	// grace period. Beyond these limits, the oldest are dropped. Only a client that refreshes in a loop reaches them.
	maxLines     = 64
	maxExchanged = 256
)

// findToken returns the token with the given hash, or nil. Its running time does not depend on which token matches.
func findToken(list []token, h *Hash) *token {
	at := 0
	for i := range list {
		at = subtle.ConstantTimeSelect(subtle.ConstantTimeCompare(list[i].Hash[:], h[:]), i+1, at)
	}

	if at == 0 {
		return nil
	}
	return &list[at-1]
}

// equalHashes compares two hashes in constant time.
func equalHashes(a, b *Hash) bool { return subtle.ConstantTimeCompare(a[:], b[:]) == 1 }

// inGracePeriod reports whether a token was exchanged and is still in its grace period.
func (r *ring) inGracePeriod(h *Hash, t fsm.Time) bool {
	old := findToken(r.exchanged, h)
	return old != nil && t < old.expiry
}

// mayHaveOverflowed reports whether the ring may have dropped valid tokens because it was full, in which case an unknown token is no
// evidence of theft. From fsm.RulesLevel on, reaching maxLines is not treated as an overflow, because an attacker could keep the ring
// at that limit to evade reuse detection. For the same reason, commands from ProofLevel on make no exception at all.
func (r *ring) mayHaveOverflowed(tx *fsm.Tx) bool {
	if len(r.current) >= maxLines && tx.Level() < fsm.RulesLevel {
		return true
	}
	return len(r.exchanged) >= maxExchanged && tx.Now() < r.exchanged[0].expiry
}

// add adds a current token.
func (r *ring) add(h Hash, line uint32) { r.current = append(r.current, token{Hash: h, line: line}) }

// retire moves the tokens for which match is true from r.current to r.exchanged, and returns them. They stay valid until graceEnd, or
// until their own expiry if that is earlier.
func (r *ring) retire(graceEnd fsm.Time, match func(*token) bool) (retired []token) {
	var kept []token
	for _, t := range r.current {
		if !match(&t) {
			kept = append(kept, t)
			continue
		}

		if t.expiry == 0 || t.expiry > graceEnd {
			t.expiry = graceEnd
		}
		retired = append(retired, t)
	}

	r.current, r.exchanged = kept, append(r.exchanged, retired...)
	r.exchanged = r.exchanged[max(0, len(r.exchanged)-maxExchanged):]
	return retired
}

// dropExpired drops exchanged tokens whose grace period has ended.
func (r *ring) dropExpired(t fsm.Time) {
	var kept []token
	for _, old := range r.exchanged {
		if t < old.expiry {
			kept = append(kept, old)
		}
	}

	r.exchanged = kept
}

// append appends the ring's encoding. Times are relative to base. The usual case, a single token of the newest line, is encoded
// as a 0 and its hash.
func (r *ring) append(dst []byte, base fsm.Time, newestLine uint32) []byte {
	if len(r.current) == 1 && len(r.exchanged) == 0 && r.current[0].line == newestLine && r.current[0].expiry == 0 {
		return append(append(dst, 0), r.current[0].Hash[:]...)
	}

	// General form: both lists, each with its length. The low bit of the encoded line says whether an expiry follows.
	dst = append(dst, 1)
	for _, tokens := range [...][]token{r.current, r.exchanged} {
		dst = binary.AppendUvarint(dst, uint64(len(tokens)))
		for i := range tokens {
			dst = append(dst, tokens[i].Hash[:]...)
			if tokens[i].expiry == 0 {
				dst = binary.AppendUvarint(dst, uint64(tokens[i].line)<<1)
				continue
			}
			dst = binary.AppendUvarint(dst, uint64(tokens[i].line)<<1|1)
			dst = appendTime(dst, tokens[i].expiry, base)
		}
	}

	return dst
}

func decodeRing(d *wire.Decoder, base fsm.Time, newestLine uint32) (r ring) {
	switch d.Byte() {
	case 0:
		r.add(decodeHash(d), newestLine)
		return r
	case 1:
	default:
		d.Fail()
	}

	for _, tokens := range [...]*[]token{&r.current, &r.exchanged} {
		n := d.Count(len(Hash{}) + 1)
		if d.Failed() || n == 0 {
			continue
		}

		*tokens = make([]token, n)
		for i := range *tokens {
			t := token{Hash: decodeHash(d)}
			line := d.Uvarint()
			if t.line = uint32(line >> 1); uint64(t.line) != line>>1 {
				d.Fail()
			}

			if line&1 != 0 {
				if t.expiry = decodeTime(d, base); t.expiry == 0 {
					d.Fail()
				}
			}
			(*tokens)[i] = t
		}
	}

	return r
}

// hashPrefix is a prefix of a token's hash. It is too short for authentication, but distinguishes a token's former holder from someone
// who is guessing.
type hashPrefix [8]byte

func hashPrefixOf(h *Hash) hashPrefix { return hashPrefix(h[:len(hashPrefix{})]) }

// maxHashPrefixes is the maximum number of hash prefixes in a list.
const maxHashPrefixes = 8

// containsPrefix reports whether list contains the token's hash prefix. Its running time does not depend on which entry matches.
func containsPrefix(list []hashPrefix, h *Hash) bool {
	found := 0
	for i := range list {
		found |= subtle.ConstantTimeCompare(list[i][:], h[:len(hashPrefix{})])
	}
	return found == 1
}

func appendHashPrefixes(dst []byte, list []hashPrefix) []byte {
	dst = append(dst, byte(len(list)))
	for i := range list {
		dst = append(dst, list[i][:]...)
	}
	return dst
}

func decodeHashPrefixes(d *wire.Decoder) (list []hashPrefix) {
	n := int(d.Byte())
	if n > maxHashPrefixes {
		d.Fail()
	}

	for range n {
		if b := d.Bytes(len(hashPrefix{})); b != nil {
			list = append(list, hashPrefix(b))
		}
	}
	return list
}
