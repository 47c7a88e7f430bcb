package sessions

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// A session inherited from an older version (docs/operations/upgrade.md) may be stored in a legacy format without token lines. No
// command creates that format. The row is converted only when a command uses the session's tokens, not when it is decoded, because all
// replicas must store the same bytes.

// maxLegacyTokens is the maximum number of current tokens, and of exchanged tokens, in a legacy ring.
const maxLegacyTokens = 4

// upgradeFormat converts a legacy row to the current format, assigning all of its tokens to one line.
func (r *row) upgradeFormat() {
	if r.lines > 0 {
		return
	}

	r.lines = 1
	for _, tokens := range [...][]token{r.access.current, r.access.exchanged, r.refresh.current, r.refresh.exchanged} {
		for i := range tokens {
			tokens[i].line = 1
		}
	}

	for i := range r.access.exchanged {
		r.replaced = append(r.replaced, hashPrefixOf(&r.access.exchanged[i].Hash))
	}
}

// appendWithoutLines appends the ring in the legacy format. The first byte holds both list lengths, four bits each.
func (r *ring) appendWithoutLines(dst []byte, base fsm.Time) []byte {
	dst = append(dst, byte(len(r.current)<<4|len(r.exchanged)))
	for _, tokens := range [...][]token{r.current, r.exchanged} {
		for i := range tokens {
			dst = append(dst, tokens[i].Hash[:]...)
		}
	}

	if len(r.exchanged) > 0 { // these tokens were all exchanged together, so the time is stored only once
		dst = appendTime(dst, r.exchanged[0].expiry-fsm.Time(DefaultGrace), base)
	}
	return dst
}

func decodeRingWithoutLines(d *wire.Decoder, base fsm.Time) (r ring) {
	n := d.Byte()
	r.current, r.exchanged = decodeTokensWithoutLines(d, int(n>>4)), decodeTokensWithoutLines(d, int(n&15))
	if len(r.exchanged) > 0 {
		end := decodeTime(d, base) + fsm.Time(DefaultGrace)
		for i := range r.exchanged {
			r.exchanged[i].expiry = end
		}
	}
	return r
}

func decodeTokensWithoutLines(d *wire.Decoder, n int) []token {
	if n > maxLegacyTokens {
		d.Fail()
	}
	if d.Failed() || n == 0 {
		return nil
	}

	list := make([]token, n)
	for i := range list {
		list[i].Hash = decodeHash(d)
	}
	return list
}
