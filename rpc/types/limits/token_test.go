package limits

import (
	"errors"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func TestTokenRoundTrip(t *testing.T) {
	holds := []hold{{group: 3, id: 7, keys: []limits.Key{{1}, {2}}, homes: []uint16{5, 6}}, {group: 4, id: 1 << 60, keys: []limits.Key{{3}}, homes: []uint16{65535}}}
	got, err := decodeToken(slots, encodeToken(slots, holds))
	if err != nil || fmt.Sprint(got) != fmt.Sprint(holds) {
		t.Errorf("got %v, error %v; want %v", got, err, holds)
	}

	for kind, other := range map[tokenKind]tokenKind{slots: reservation, reservation: slots} {
		if _, err := decodeToken(other, encodeToken(kind, holds)); serve.KindOf(err) != serve.Invalid || !errors.Is(err, errKind[kind]) {
			t.Errorf("a token of kind %d instead of %d: got error %v, want %v", kind, other, err, errKind[kind])
		}
	}

	if encodeToken(slots, nil) != "" {
		t.Error("got a token for an empty list of holds, want the empty string")
	}
}

func FuzzToken(f *testing.F) {
	f.Add(encodeToken(slots, []hold{{group: 3, id: 7, keys: []limits.Key{{1}, {2}}, homes: []uint16{5, 6}}}))
	f.Add("")
	f.Add("AAAA")

	f.Fuzz(func(t *testing.T, token string) {
		holds, err := decodeToken(slots, token)
		if err != nil {
			if serve.KindOf(err) != serve.Invalid {
				t.Errorf("got an error of kind %v, want INVALID", serve.KindOf(err))
			}
			return
		}

		for i := range holds {
			h := &holds[i]
			if h.group == 0 || len(h.keys) == 0 || len(h.keys) > limits.MaxLimits {
				t.Errorf("accepted %+v", h)
			}

			// The state machine must be able to decode the command.
			if err := new(limits.SettleRequest).Decode(h.settle(limits.Charge, 1).Body); err != nil {
				t.Errorf("decode the command for %+v: %v", h, err)
			}
		}
	})
}
