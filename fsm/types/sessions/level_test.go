package sessions

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// old runs random commands at feature level 0 and returns a hash of all results and of the final state.
func old(s *shard, seed uint64) string {
	chance := rand.New(rand.NewPCG(seed, 1))
	hash := sha256.New()
	var logins []*login
	var past [][]login // earlier tokens of each login
	spans := []fsm.Millis{0, 0, 0, 1, second, Grace - 1, Grace, minute, 20 * minute, hour, day}
	for range 4000 {
		s.now += fsm.Time(spans[chance.IntN(len(spans))])
		if len(logins) == 0 || chance.IntN(8) == 0 {
			q := s.request(fmt.Sprint(chance.IntN(3)), func(q *CreateRequest) {
				q.Kind, q.Device, q.Login = Kind(1+chance.IntN(kinds)), chance.Uint64N(3), chance.Uint64N(3)
				q.Idle, q.RefreshLife = spans[chance.IntN(len(spans))], []fsm.Millis{0, hour, 30 * day}[chance.IntN(3)]
				q.Sessions, q.Evict = chance.Uint32N(5), true
			})
			r := s.do(OpCreate, q)
			fmt.Fprintf(hash, "create %d %x\n", r.Code, r.Body)
			made := into[CreateResult](s, r)
			logins = append(logins, &login{made.Session, q.Access, q.Refresh, q.Family, made.Until, made.RefreshUntil})
			past = append(past, nil)
		}
		i := max(len(logins)-1-chance.IntN(6), 0)
		l := logins[i]
		with := *l
		if n := len(past[i]); n > 0 && chance.IntN(4) == 0 {
			with = past[i][chance.IntN(n)]
		}
		next := login{l.Key, s.secret(), s.secret(), l.family, 0, 0}
		var r fsm.Result
		switch op := chance.IntN(12); op {
		default:
			for range 1 + chance.IntN(5) { // requests that use the same token at the same time
				next.access, next.refresh = s.secret(), s.secret()
				r = s.do(OpRefresh, &RefreshRequest{Session: l.Key, Family: l.family, Token: with.refresh, Access: next.access, Next: next.refresh})
				fmt.Fprintf(hash, "%d %x\n", r.Code, r.Body)
			}
		case 0:
			if next.refresh = l.refresh; chance.IntN(2) == 0 {
				next.refresh = s.secret()
			}
			r = s.do(OpReissue, &ReissueRequest{l.Key, s.now - fsm.Time(chance.IntN(2)*int(minute)), next.access, next.refresh})
		case 1:
			next.refresh = l.refresh
			r = s.do(OpRotate, &RotateRequest{l.Key, with.access, next.access, chance.IntN(2) == 0})
		case 2, 3:
			r = s.do(OpTouch, &TouchRequest{[]Use{{l.Key, s.now}}})
		case 4:
			r = s.do(OpMark, &MarkRequest{Session: l.Key, Sign: Burst, Act: Act(1 + chance.IntN(3)), Profile: []byte("elsewhere")})
		case 5:
			if chance.IntN(3) == 0 {
				r = s.do(OpLogout, &LogoutRequest{l.Key, []Hash{with.access, l.family}[chance.IntN(2)], Scope(chance.IntN(3))})
			}
		case 6:
			s.sweep()
		case 7:
			r = s.do(OpSetAttributes, &SetAttributesRequest{l.Key, chance.Uint64N(2), []byte("some")})
		}
		fmt.Fprintf(hash, "%d %x\n", r.Code, r.Body)
		if r.Code == fsm.OK && len(r.Body) > 0 && r.Body[0] == byte(Valid) {
			past[i] = append(past[i], *l)
			l.access, l.refresh = next.access, next.refresh
		}
		v := s.query(OpValidate, &ValidateRequest{Session: l.Key, Token: with.access})
		fmt.Fprintf(hash, "%d %x\n", v.Code, v.Body)
	}
	s.sync()
	for _, k := range slices.Sorted(maps.Keys(s.kept.Keys)) {
		fmt.Fprintf(hash, "%x %x\n", k, s.kept.Keys[k])
	}
	return hex.EncodeToString(hash.Sum(nil)[:8])
}

// During an upgrade, replicas apply parts of the same log with this build and with an earlier one. Their states must be
// equal. The hashes come from a build without feature levels.
func TestLevel0EntriesKeepTheirMeaning(t *testing.T) {
	for seed, want := range []string{"4a1b73b7a94c1472", "cf2bedceeba9602c", "0142b62ab5450e3b"} {
		s := newShard(t)
		s.level = 0
		if got := old(s, uint64(seed)); got != want {
			t.Errorf("seed %d: %s, want %s", seed, got, want)
		}
	}
}

// When all members have feature level 1, older sessions get the new form at their next use. Their tokens must stay
// valid as long as before.
func TestLevel0SessionsStayValidAfterAnUpgrade(t *testing.T) {
	tests := map[string]func(s *shard, l *login){
		"refresh": func(s *shard, l *login) { s.refresh(l, l.refresh) },
		"touch":   func(s *shard, l *login) { s.touch(s.now, l) },
		"reissue": func(s *shard, l *login) {
			l.access = s.secret()
			into[Done](s, s.reissue(l, s.now, l.access, Hash{}))
		},
	}
	for name, use := range tests {
		s := newShard(t)
		s.level = 0
		l := s.create("ada", remembered)
		first := *l
		s.refresh(l, l.refresh)
		second := *l
		s.now++
		s.level = 1
		use(s, l)
		s.verdict(l, first.access, Valid)
		for _, tab := range []*login{&first, &second} {
			for range 2 * maxTokens {
				if v := s.refresh(tab, tab.refresh).Verdict; v != Valid {
					t.Errorf("after a %s: verdict %d", name, v)
				}
			}
		}
		s.now += fsm.Time(Grace)
		s.verdict(&first, first.access, Valid)
		s.verdict(&second, second.access, Valid)
		s.check()
	}
}

func TestLevel0SessionCanBeEndedAfterAnUpgrade(t *testing.T) {
	s := newShard(t)
	s.level = 0
	l := s.create("ada", remembered)
	old := l.access
	s.refresh(l, l.refresh)
	s.now += fsm.Time(Grace)
	s.level = 1
	for _, h := range []Hash{l.family, old} { // the second logout finds the session ended
		if r := into[LogoutResult](s, s.do(OpLogout, &LogoutRequest{l.Key, h, ThisSession})); r.Verdict == UnknownToken {
			t.Errorf("with %x: %+v", h[:8], r)
		}
	}
	s.ended(l, LoggedOut)
	s.check()
}
