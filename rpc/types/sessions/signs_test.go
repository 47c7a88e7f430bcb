package sessions

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

func TestRecentSignsAreBoundedAndOneSessionCannotFillThem(t *testing.T) {
	var r recentSigns
	for i := range 4 * maxSigns {
		k := sessions.Key{User: userKey(string(rune(min(i, 2*maxSigns))))}
		r.add(sessions.MarkRequest{Session: k, Sign: sessions.Burst, Act: sessions.Flag}, fsm.Time(i))
	}

	if first, last := r.list[0].at, r.list[len(r.list)-1].at; len(r.list) != maxSigns || first != maxSigns+1 || last != 4*maxSigns-1 {
		t.Errorf("got %d signs from %d to %d, want %d from %d to %d", len(r.list), first, last, maxSigns, maxSigns+1, 4*maxSigns-1)
	}
}
