package sessions

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// A live session takes at most 300 bytes of keys and values in the store. This includes its user's record, its entry in
// the expiry index and a profile of 60 bytes. A refreshed session also keeps the exchanged tokens until it is used
// after their grace period.
func TestStoredSizeOfASessionIsLimited(t *testing.T) {
	tests := map[string]struct {
		change  func(*CreateRequest)
		refresh bool
		touch   bool // after the grace period
		most    int
	}{
		"web": {nil, false, false, 300},
		"with everything": {func(q *CreateRequest) {
			remembered(q)
			q.Idle = day
			q.Life = 30 * day
			q.RefreshLife = MaxLife
			q.Device = 1 << 63
			q.Login = 1 << 63
		}, false, false, 300},
		"refreshed":           {remembered, true, false, 370},
		"refreshed, and used": {remembered, true, true, 300},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			s.index = 1 << 32

			size := func() (n int) {
				s.sync()
				for k, v := range s.kept.Keys {
					n += len(k) + len(v)
				}
				return n
			}

			before := size()
			const sessions = 100
			for i := range sessions {
				l := s.create(fmt.Sprint(i), func(q *CreateRequest) {
					if test.change != nil {
						test.change(q)
					}
					q.Profile = make([]byte, 60)
				})

				s.now += 100_000
				if test.refresh {
					s.refresh(l, l.refresh)
				}

				if s.now += fsm.Time(Grace); test.touch {
					s.touch(s.now, l)
				}
			}

			each := float64(size()-before) / sessions
			t.Logf("%.1f bytes", each)
			if each > float64(test.most) {
				t.Errorf("a session takes %.1f bytes, want at most %d", each, test.most)
			}
		})
	}
}
