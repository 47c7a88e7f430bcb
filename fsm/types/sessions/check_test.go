package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// The consistency check must detect any key that is missing or superfluous.
func TestCheckFindsMissingAndSuperfluousKeys(t *testing.T) {
	s := newShard(t)
	l := s.create("ada", func(req *CreateRequest) { req.Attributes = []byte("some") })
	s.create("bob", withRefreshTokens)
	s.revoke(LoggedOut, s.create("ada", nil))
	s.check()

	for k := range s.cachedStore.Keys {
		if k[0] != TypeID || k[1] == prefixAttributes { // a session may have no attributes
			continue
		}

		corrupted := s.cachedStore.Clone()
		delete(corrupted.Keys, k)
		if Type().Check(corrupted.View(), s.now) == nil {
			t.Errorf("check does not notice that a key with prefix %c is missing", k[1])
		}
	}

	stray := Key{l.User, l.Number + 1}
	for name, key := range map[string][]byte{
		"a session": stray.storageKey(prefixSession), "an ended session": stray.storageKey(prefixEnded), "attributes": stray.storageKey(prefixAttributes),
		"a user": keyOf("eve").storageKey(prefixUser),
	} {
		corrupted := s.cachedStore.Clone()
		strayKey := append([]byte{TypeID}, key...)
		sourceKey := append([]byte{TypeID}, l.storageKey(key[0])...)
		if key[0] == prefixUser {
			sourceKey = append([]byte{TypeID}, l.User.storageKey(prefixUser)...)
		}

		corrupted.Keys[string(strayKey)] = s.cachedStore.Keys[string(sourceKey)]
		if Type().Check(corrupted.View(), s.now) == nil {
			t.Errorf("check does not notice a superfluous key: %s", name)
		}
	}

	duplicated := (&user{live: []liveSession{{l.Number, 0}, {l.Number, 0}}}).Append(nil)
	corrupted := s.cachedStore.Clone()
	corrupted.Keys[string(append([]byte{TypeID}, l.User.storageKey(prefixUser)...))] = duplicated
	if Type().Check(corrupted.View(), s.now) == nil {
		t.Error("check does not notice a session that is listed twice")
	}
}

// The replica must stop if the expiry index has keys that the data type did not put there.
func TestSweepFailsForUnknownKeys(t *testing.T) {
	for _, key := range []string{"", "c", "z", string(sampleKey.storageKey(prefixAttributes)), "s12"} {
		s := newShard(t)
		s.cachedStore.Keys["\x00x\x00\x00\x00\x00\x00\x01\x03"+key] = []byte{}
		m := s.open(s.reg, s.cachedStore)
		e := fsm.Entry{Kind: fsm.Sweep, Time: s.now}
		if _, err := m.Apply([]fsm.LogEntry{{Index: 1, Term: 1, Data: e.Append(nil)}}); err == nil {
			t.Errorf("sweep of key %q succeeded", key)
		}
	}
}
