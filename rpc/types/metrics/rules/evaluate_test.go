package rules

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestIsTemporaryAcceptsFailoverAndOverloadButNotDiskFull(t *testing.T) {
	for cause, want := range map[error]bool{fsm.ErrNotLeader: true, fsm.ErrOverloaded: true, fsm.ErrDiskFull: false} {
		if got := isTemporary(fmt.Errorf("write: %w", cause)); got != want {
			t.Errorf("isTemporary(%v) = %t, want %t", cause, got, want)
		}
	}
}
