package sessions

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// Sessions that were created at feature level 0 have no lines: each refresh replaces all their tokens. They keep that
// form until a command of level 1 uses them.

// divide converts such a session to the new form. All its tokens get the same line.
func (r *row) divide() {
	if r.lines > 0 {
		return
	}
	r.lines = 1
	for _, half := range [...][]token{r.access.current, r.access.exchanged, r.refresh.current, r.refresh.exchanged} {
		for i := range half {
			half[i].line = 1
		}
	}
	for i := range r.access.exchanged {
		r.replaced = append(r.replaced, proofOf(&r.access.exchanged[i].Hash))
	}
}

func (r *ring) appendLevel0(dst []byte, base fsm.Time) []byte {
	dst = append(dst, byte(len(r.current)<<4|len(r.exchanged)))
	for _, half := range [...][]token{r.current, r.exchanged} {
		for i := range half {
			dst = append(dst, half[i].Hash[:]...)
		}
	}
	if len(r.exchanged) > 0 { // all were replaced at the same time, which is stored once
		dst = appendTime(dst, r.exchanged[0].end-fsm.Time(Grace), base)
	}
	return dst
}

func decodeRingLevel0(d *wire.Decoder, base fsm.Time) (r ring) {
	n := d.Byte()
	r.current, r.exchanged = decodeTokensLevel0(d, int(n>>4)), decodeTokensLevel0(d, int(n&15))
	if len(r.exchanged) > 0 {
		end := decodeTime(d, base) + fsm.Time(Grace)
		for i := range r.exchanged {
			r.exchanged[i].end = end
		}
	}
	return r
}

func decodeTokensLevel0(d *wire.Decoder, n int) []token {
	if n > maxTokens {
		d.Fail()
	}
	if d.Bad() || n == 0 {
		return nil
	}
	list := make([]token, n)
	for i := range list {
		list[i].Hash = decodeHash(d)
	}
	return list
}

// replaceLevel0 makes h the only current token. The previous ones stay valid for the grace period.
func (r *ring) replaceLevel0(h Hash, t fsm.Time) {
	r.exchanged = nil
	r.retire(t+fsm.Time(Grace), func(*token) bool { return true })
	r.give(h, 0)
}

// refreshLevel0 exchanges a refresh token of the session's family.
func refreshLevel0(tx *fsm.Tx, q *RefreshRequest, r *row) (*RefreshResult, error) {
	switch {
	case find(r.refresh.current, &q.Token) != nil:
		r.refresh.replaceLevel0(q.Next, tx.Now())
		r.access.replaceLevel0(q.Access, tx.Now())
		r.issued = tx.Now()
	case !r.refresh.graceful(&q.Token, tx.Now()):
		return reused(tx, q.Session, r)
	case len(r.refresh.current) >= maxTokens || len(r.access.current) >= maxTokens:
		return &RefreshResult{Verdict: TooManyAtOnce}, nil
	default:
		r.refresh.give(q.Next, 0)
		r.access.give(q.Access, 0)
	}
	return r.exchanged(tx, q.Session), nil
}
