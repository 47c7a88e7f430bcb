package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

func TestRecentSignalsAreBoundedAndDeduplicated(t *testing.T) {
	var r recentSignals
	for i := range 4 * maxRecentSignals {
		k := sessions.Key{User: userKey(string(rune(min(i, 2*maxRecentSignals))))}
		r.add(sessions.MarkRequest{Session: k, Signal: sessions.Burst, Action: sessions.Flag}, fsm.Time(i))
	}

	first := r.list[len(r.list)-1].At.AsTime().UnixMilli()
	last := r.list[0].At.AsTime().UnixMilli()
	if len(r.list) != maxRecentSignals || first != maxRecentSignals+1 || last != 4*maxRecentSignals-1 {
		t.Errorf("got %d signals from %d to %d, want %d from %d to %d", len(r.list), first, last, maxRecentSignals, maxRecentSignals+1, 4*maxRecentSignals-1)
	}
}
