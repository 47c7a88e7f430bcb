package turns

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

func TestOneKeyCannotTakeBothTurns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		turns := New(2, 128)
		as := func(name string) context.Context {
			return access.With(t.Context(), &access.Principal{Name: "key:" + name})
		}
		take := func(name string) (release func(), waited time.Duration, _ error) {
			began := time.Now()
			release, err := turns.Take(as(name))
			return release, time.Since(began), err
		}
		first, _, _ := take("a")
		if _, waited, err := take("a"); err == nil || waited != MaxWait {
			t.Errorf("a second query of the same key: got %v after %v, want a refusal after %v", err, waited, MaxWait)
		}
		if _, waited, err := take("b"); err != nil || waited != 0 {
			t.Errorf("another key: got %v after %v, want its turn at once", err, waited)
		}
		time.AfterFunc(time.Second, first)
		if _, waited, err := take("c"); err != nil || waited != time.Second {
			t.Errorf("a third key: got %v after %v, want its turn when the first ends", err, waited)
		}
	})
}
