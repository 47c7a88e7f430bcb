package sessions

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// A live session takes at most 300 bytes of keys and values in the store. This includes its user's record, its entry in
// the expiry index and a profile of 60 bytes. A refreshed session also keeps the exchanged tokens until the session's first use after
// their grace period.
func TestStoredSessionSizeIsBounded(t *testing.T) {
	tests := map[string]struct {
		change  func(*CreateRequest)
		refresh bool
		touch   bool // use the session once the grace period is over
		limit   int
	}{
		"web": {nil, false, false, 300},
		"with everything": {func(req *CreateRequest) {
			withRefreshTokens(req)
			req.IdleTimeout = day
			req.AccessTTL = 30 * day
			req.RefreshTTL = MaxLife
			req.Device = 1 << 63
			req.Login = 1 << 63
		}, false, false, 300},
		"refreshed":           {withRefreshTokens, true, false, 370},
		"refreshed, and used": {withRefreshTokens, true, true, 300},
	}

	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			s := newShard(t)
			s.index = 1 << 32

			size := func() (n int) {
				s.sync()
				for k, v := range s.cachedStore.Keys {
					n += len(k) + len(v)
				}
				return n
			}

			before := size()
			const sessions = 100
			for i := range sessions {
				l := s.create(fmt.Sprint(i), func(req *CreateRequest) {
					if test.change != nil {
						test.change(req)
					}
					req.Profile = make([]byte, 60)
				})

				s.now += 100_000
				if test.refresh {
					s.refresh(l, l.refresh)
				}

				if s.now += fsm.Time(DefaultGrace); test.touch {
					s.touch(s.now, l)
				}
			}

			bytesPerSession := float64(size()-before) / sessions
			t.Logf("%.1f bytes", bytesPerSession)
			if bytesPerSession > float64(test.limit) {
				t.Errorf("a session takes %.1f bytes, want at most %d", bytesPerSession, test.limit)
			}
		})
	}
}
